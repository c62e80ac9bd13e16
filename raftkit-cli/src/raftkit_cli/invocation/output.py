"""Prints results on stdout, as a JSON document or as text, and everything else on stderr.

Any text may quote users' data. So control characters are escaped here, except in results that go to a file or a pipe.
"""

import codecs
import io
import os
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import IO, Any, Final, TextIO

import click

from raftkit_cli.invocation.failures import Failure

_ASCII: Final = {"…": "...", "→": "->"}
_STYLED: Final = re.compile(r"(\x1b\[3\dm\x1b\[1m[ -~]*\x1b\[0m)")
"""What :meth:`Output.style` returns."""


class Output:
    """Prints the results of a command as the shared options and the environment demand."""

    def __init__(self, *, as_json: bool = False, quiet: bool = False, verbose: int = 0, color: str = "auto") -> None:
        self.as_json = as_json
        self.quiet = quiet
        self.verbose = verbose
        self.color = color
        self.group: str | None = None
        """The group that suggested commands must name."""
        self.log_fields: dict[str, Any] | None = None
        """If set, the output is a log for a collector: each line is one JSON object with these fields too."""

    # --- results ------------------------------------------------------------------------------------------------

    def result(self, verb: str, data: Any, human: Callable[[], None] | None = None) -> None:
        """Print the result: with ``--json`` the document ``raftkit.<verb>/1`` with ``data``, else what ``human``
        prints."""
        if self.as_json:
            self.document({"schema": f"raftkit.{verb}/1", "ok": True, "data": data})
        elif human is not None:
            human()

    def streamed(self, verb: str, data: Any, human: Callable[[], None]) -> None:
        """Print one result of a stream of results. With ``--json``, each result is a JSON document on a single line."""
        if self.as_json:
            import json

            click.echo(json.dumps({"schema": f"raftkit.{verb}/1", "ok": True, "data": data}))
        else:
            human()
        sys.stdout.flush()

    def document(self, document: dict[str, Any]) -> None:
        """Print a JSON document: indented on a terminal, else on one line."""
        import json

        if self.log_fields is not None:
            click.echo(self.log_line("info" if document["ok"] else "error", document))
        else:
            click.echo(json.dumps(document, indent=2 if is_terminal(sys.stdout) else None))

    def log_line(self, level: str, fields: dict[str, Any]) -> str:
        import json
        from datetime import datetime

        time = datetime.now().astimezone().isoformat(timespec="milliseconds")
        return json.dumps({"time": time, "level": level, **(self.log_fields or {}), **fields})

    def failure(self, verb: str, failure: Failure) -> None:
        """Print an error and its hint: with ``--json`` on stdout, else on stderr."""
        failure.hint = failure.hint and self._advice(failure.hint)
        if self.as_json:
            document: dict[str, Any] = {"schema": f"raftkit.{verb}/1", "ok": False, "error": failure.as_error()}
            if failure.data is not None:
                document["data"] = failure.data
            self.document(document)
            return
        label = self.style("Error:", "red", sys.stderr)
        self._echo(f"{label} {wrapped(failure.message, sys.stderr, len('Error: '))}", sys.stderr)
        if failure.hint:
            self._echo(_hint_lines(f"{failure.hint}   [{failure.label}]"), sys.stderr)
        else:
            self._echo(f"       [{failure.label}]", sys.stderr)

    def line(self, text: str = "", *, end: str = "\n") -> None:
        """Print a line of the result. A file or a pipe gets it unchanged."""
        if is_terminal(sys.stdout):
            text = self._harmless(text, sys.stdout)
        # Without color=True, click would remove escape sequences from users' text in a pipe.
        click.echo(text + end, file=sys.stdout, nl=False, color=True)

    def raw(self, content: bytes) -> None:
        """Print the result byte for byte. A terminal gets it as text, with a line break after it."""
        if is_terminal(sys.stdout):
            self.line(printable_lines(content.decode(errors="backslashreplace")).removesuffix("\n"))
        else:
            sys.stdout.buffer.write(content)
            sys.stdout.buffer.flush()

    def _echo(self, text: str, stream: TextIO, level: str = "info") -> None:
        if self.log_fields is not None:
            click.echo(self.log_line(level, {"message": click.unstyle(text)}), file=stream)
            return
        # click would remove colours in a pipe even with FORCE_COLOR or --color always.
        click.echo(self._harmless(text, stream), file=stream, color=self.is_coloured(stream))

    def _harmless(self, text: str, stream: TextIO) -> str:
        """``text`` with its control characters escaped, except for the colours of :meth:`style`."""
        parts = _STYLED.split(text) if self.is_coloured(stream) else [text]
        return "".join(part if number % 2 else printable_lines(part) for number, part in enumerate(parts))

    # --- notes --------------------------------------------------------------------------------------------------

    def _advice(self, text: str) -> str:
        if self.group is None:
            return text
        from raftkit_core.util.groups import advice_for

        return advice_for(self.group, text)

    def note(self, text: str) -> None:
        """Print progress or a remark on stderr; nothing with ``-q``."""
        if not self.quiet:
            self._echo(self._advice(text), sys.stderr)

    def hint(self, text: str) -> None:
        """Print what to do next, as a note."""
        self.note(_hint_lines(text))

    def warn(self, text: str) -> None:
        """Print a warning on stderr, even with ``-q``."""
        text = self._advice(text)
        label = self.style("Warning:", "yellow", sys.stderr)
        self._echo(f"{label} {wrapped(text, sys.stderr, len('Warning: '))}", sys.stderr, "warning")

    # --- style --------------------------------------------------------------------------------------------------

    def is_coloured(self, stream: TextIO) -> bool:
        """Whether output to ``stream`` is coloured.

        ``--color`` takes precedence, then NO_COLOR, FORCE_COLOR and TERM=dumb. Otherwise only a terminal gets colours.
        """
        if self.color != "auto":
            return self.color == "always"
        if os.environ.get("NO_COLOR"):
            return False
        if os.environ.get("FORCE_COLOR"):
            return True
        return is_terminal(stream) and os.environ.get("TERM") != "dumb"

    def style(self, text: str, colour: str, stream: TextIO | None = None) -> str:
        """``text`` in ``colour``, if colours are used. The text must be clear without its colour."""
        return click.style(text, fg=colour, bold=True) if self.is_coloured(stream or sys.stdout) else text

    def table(self, headers: Sequence[str], rows: Sequence[Sequence[str]], *, spare: Sequence[str] = ()) -> None:
        """Print a table.

        If the terminal is too narrow, the columns named in ``spare`` are dropped, in the order in which ``spare`` lists
        them. Files and pipes get all columns.
        """
        shown = list(range(len(headers)))
        if is_terminal(sys.stdout):
            from shutil import get_terminal_size

            width = get_terminal_size().columns
            widths = _widths(headers, rows)
            for name in spare:
                if sum(widths[column] + len(_GAP) for column in shown) - len(_GAP) <= width:
                    break
                shown.remove(headers.index(name))
        for text in plain_table(
            [headers[column] for column in shown], [[row[column] for column in shown] for row in rows]
        ):
            self.line(text)

    def named_rows(self, headers: Sequence[str], starts: Sequence[Sequence[str]], values: Iterable[str]) -> None:
        """Print a table whose first column has names, which must stay whole, and whose last has ``values``.

        On a terminal, a name that is too long for its column gets a line of its own, and the rest of its row follows.
        """
        if not is_terminal(sys.stdout):
            header, *lines = plain_table(headers, [[*start, " "] for start in starts])
            self.line(header)
            for line, value in zip(lines, values, strict=True):  # one by one, because whole values may be large
                self.line(line[:-1] + value if value else line.rstrip())
            return
        from shutil import get_terminal_size

        rows = [[*start, value] for start, value in zip(starts, values, strict=True)]
        _, *middle, last = _widths(headers, rows)
        left = get_terminal_size().columns - sum(middle) - len(_GAP) * (len(headers) - 1)
        longest = max(left - min(last, left // 3), len(headers[0]))
        fitting = [row[0] if _width(row[0]) <= longest else "" for row in rows]
        rest = max(left - max(map(_width, (headers[0], *fitting))), len(headers[-1]))
        cells = [(name, *row[1:-1], cut(row[-1], rest)) for name, row in zip(fitting, rows, strict=True)]
        header, *lines = plain_table(headers, cells)
        self.line(header)
        for name, row, line in zip(fitting, rows, lines, strict=True):
            self.line(line if name else f"{row[0]}\n{line}")


_GAP: Final = "  "
_HINT_BREAKS: Final = (r"(?<=;) (?=if )", r"(?<=;) ", r"   (?=\[[A-Z])", r"(?<=:) (?=raftkit )")
"""Where a long hint is broken, best first: before an alternative, a clause, an error code or a command."""


def _hint_lines(text: str) -> str:
    """A hint with its label. Long lines are broken only between clauses, so that commands can be copied. For a file or
    a pipe, only alternatives get lines of their own."""
    from shutil import get_terminal_size

    label = "Try:   "
    width = get_terminal_size().columns - len(label)
    lines = text.split("\n")
    for place in _HINT_BREAKS if is_terminal(sys.stderr) else _HINT_BREAKS[:1]:
        lines = [part for line in lines for part in (re.split(place, line) if _width(line) > width else [line])]
    return label + f"\n{' ' * len(label)}".join(lines)


def wrapped(text: str, stream: TextIO, indent: int = 0) -> str:
    """``text``, which begins at the column ``indent``, with that indent for its further lines. For a terminal, long
    lines are broken between words."""
    lines = text.split("\n")
    if is_terminal(stream):
        from shutil import get_terminal_size
        from textwrap import TextWrapper

        wrapper = TextWrapper(
            max(get_terminal_size().columns - indent, 1), break_long_words=False, break_on_hyphens=False
        )
        lines = [part for line in lines for part in wrapper.wrap(printable_lines(line)) or [""]]
    return f"\n{' ' * indent}".join(lines)


def plain_table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Format a table, with two spaces between columns."""
    widths = _widths(headers[:-1], [row[:-1] for row in rows])
    lines = []
    for *first, last in (headers, *rows):
        start = "".join(cell + " " * (width - _width(cell)) + _GAP for cell, width in zip(first, widths, strict=True))
        lines.append(start + last if last else start.rstrip())
    return lines


def _widths(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> list[int]:
    return [max(map(_width, column)) for column in zip(headers, *rows, strict=True)]


def _width(cell: str) -> int:
    """The width of ``cell`` in terminal columns. Colour codes and combining accents count 0, wide characters count
    2."""
    text = click.unstyle(cell)
    if text.isascii():
        return len(text)
    import unicodedata

    wide = sum(unicodedata.east_asian_width(character) in "WF" for character in text)
    return len(text) + wide - sum(unicodedata.combining(character) > 0 for character in text)


def shortened(text: str, width: int) -> str:
    """``text``; for a terminal within ``width`` columns. The middle is left out, because names differ at their end."""
    if not is_terminal(sys.stdout):
        return text
    short, kept = text, min(len(text), width)
    while _width(short) > width:
        kept -= 1
        short = f"{text[: kept - kept // 3]}…{text[len(text) - kept // 3 :]}"
    return short


def cut(text: str, width: int) -> str:
    """``text`` within ``width`` columns. Its end is left out."""
    short, kept = text, min(len(text), width)
    while _width(short) > max(width, 1):
        kept -= 1
        short = f"{text[: max(kept, 0)]}…"
    return short


def one_line(value: bytes, width: int) -> str:
    """A value as printable text on one line; for a terminal within ``width`` columns."""
    if not is_terminal(sys.stdout):
        return printable(value.decode("utf-8", "backslashreplace"))
    # A character has at most four bytes, so the rest of a long value cannot be shown.
    return cut(printable(value[: 8 * width].decode("utf-8", "backslashreplace")), width)


def beside(name: str, text: str, indent: int) -> str:
    """``name`` followed by ``text``. For a terminal, ``text`` is cut to fit, and goes on a line of its own with
    ``indent`` spaces if the name leaves it little room."""
    if not is_terminal(sys.stdout):
        return f"{name}{_GAP}{text}"
    from shutil import get_terminal_size

    columns = get_terminal_size().columns
    if (left := columns - _width(name) - len(_GAP)) >= min(_width(text), columns // 4):
        return f"{name}{_GAP}{cut(text, left)}"
    return f"{name}\n{' ' * indent}{cut(text, columns - indent)}"


def printable(text: str, keep: str = "") -> str:
    """``text`` on one line with control characters escaped, so that data cannot control the terminal. The characters in
    ``keep`` stay."""
    if text.isprintable():
        return text
    return text.translate(
        {ord(each): each if each.isprintable() or each in keep else repr(each)[1:-1] for each in set(text)}
    )


def printable_lines(text: str) -> str:
    """As :func:`printable`, but line breaks and tabs stay."""
    return printable(text, keep="\n\t")


def never_fail_to_encode(stream: TextIO) -> None:
    """Escape characters that the encoding of ``stream`` lacks, as Python does on standard error."""
    if isinstance(stream, io.TextIOWrapper):
        codecs.register_error("raftkit", _escaped)
        stream.reconfigure(errors="raftkit")


def _escaped(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    lacking = error.object[error.start : error.end]
    return "".join(_ASCII.get(c) or c.encode("ascii", "backslashreplace").decode() for c in lacking), error.end


def is_terminal(stream: IO[Any] | None) -> bool:
    """Whether ``stream`` is a terminal."""
    try:
        return stream is not None and stream.isatty()
    except ValueError:  # closed already
        return False


def human_bytes(count: int) -> str:
    """Format a number of bytes, such as ``96 KiB``. Zero is shown as ``-``."""
    from raftkit_core.types import units

    return units.human_bytes(count) if count > 0 else "-"


def human_ms(milliseconds: int | float | None) -> str:
    """``41 ms``, ``2.4 s``, ``3 min``; ``-`` for None."""
    if milliseconds is None:
        return "-"
    if milliseconds < 1000:
        return f"{milliseconds:.0f} ms"
    if milliseconds < 120_000:
        return f"{milliseconds / 1000:.1f} s"
    return f"{milliseconds / 60_000:.0f} min"


def bytes_fields(value: bytes) -> dict[str, str]:
    """``{"value": text}`` if the bytes are UTF-8, else ``{"value_b64": …}``."""
    try:
        return {"value": value.decode("utf-8")}
    except UnicodeDecodeError:
        import base64

        return {"value_b64": base64.b64encode(value).decode("ascii")}
