"""Text that a client sent, made safe for messages, log lines and terminals."""

_LENGTH_MAX = 300


def clean(text: str) -> str:
    """``text`` without control characters, and not longer than 300 characters."""
    shown = "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text[:_LENGTH_MAX])
    return shown if len(text) <= _LENGTH_MAX else shown + "…"


def quoted(text: str) -> str:
    """The beginning of ``text`` in quotation marks."""
    return f"'{clean(text[:64])}'"
