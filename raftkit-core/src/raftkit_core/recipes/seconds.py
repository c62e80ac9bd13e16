"""Checks the times that the methods of the recipes take."""

from numbers import Number


def check_seconds(name: str, seconds: float, *, may_be_zero: bool) -> None:
    """Raises: TypeError if ``seconds`` is not a number; ValueError if it is too small."""
    given: object = seconds
    if not isinstance(given, (int, float, Number)):
        remedy = ": pass its .total_seconds()" if hasattr(given, "total_seconds") else ""
        raise TypeError(f"{name} must be a number of seconds, not {type(given).__name__}{remedy}")
    if not (seconds >= 0 if may_be_zero else seconds > 0):
        raise ValueError(f"{name} must be {'at least' if may_be_zero else 'above'} 0, not {seconds}")
