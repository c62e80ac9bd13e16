"""The latency of a simulated disk or network."""

type Latency = float | tuple[float, float]
"""Seconds: a number, or a minimum and a maximum."""


def range_of(latency: Latency) -> tuple[float, float]:
    return (latency, latency) if isinstance(latency, int | float) else latency
