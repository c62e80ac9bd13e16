"""Randomness for the engine, passed as an argument."""

from typing import Protocol


class Entropy(Protocol):
    """Source of random election timeouts, such as ``random.Random``."""

    def random(self) -> float:
        """A float in [0, 1)."""
        ...
