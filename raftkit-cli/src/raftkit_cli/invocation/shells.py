"""Hands completions to a shell so that each stays one word, whatever characters it has.

Keys are other people's text. zsh and fish quote what they insert, but bash does not. The shells' scripts are click's.
"""

import os
import re
from contextvars import ContextVar
from itertools import pairwise

from click.shell_completion import (
    BashComplete,
    CompletionItem,
    FishComplete,
    ShellComplete,
    ZshComplete,
    add_completion_class,
)

from raftkit_cli.invocation.words import split_words

_BREAK = re.compile(r"[:=@]+")
"""Characters at which bash splits a word for completion, although they do not end an argument."""
_CLOSED = re.compile(r"""(?:[^'"\\]|\\.|'[^']*'|"(?:[^"\\]|\\.)*")*""")
"""The beginning of a word, up to a quotation or an escape that is not complete."""
_SPECIAL = re.compile(r"[^\w/.,:=@%+\x80-\U0010ffff-]")
_SPECIAL_IN_QUOTES = re.compile(r"""['"\\$`!*?[(]""")
"""With the characters of patterns, which click's script would expand."""


has_quoting = ContextVar("has_quoting", default=False)
"""Whether one of these classes serves the shell. click also knows others, such as PowerShell, and quotes nothing."""


class _WholeWords(ShellComplete):
    def get_completions(self, args: list[str], incomplete: str) -> list[CompletionItem]:
        """Of ``--option=value``, click returns only the value, and zsh would replace the whole word by it."""
        option = "".join(incomplete.partition("=")[:2]) if incomplete.startswith("-") and "=" in incomplete else ""
        token = has_quoting.set(True)
        try:
            found = super().get_completions(args, incomplete)
        finally:
            has_quoting.reset(token)
        return [CompletionItem(option + item.value, help=item.help) if item.type == "plain" else item for item in found]


class _Bash(_WholeWords, BashComplete):
    """bash replaces only the end of the word: what follows an open quotation mark, or else the last break."""

    def get_completion_args(self) -> tuple[list[str], str]:
        pieces = os.environ["COMP_WORDS"].split("\n")
        position = int(os.environ["COMP_CWORD"])
        pieces = [*pieces, ""][: position + 1]
        words = pieces[:1]
        for before, piece in pairwise(pieces):
            if piece and (_BREAK.fullmatch(before) or _BREAK.fullmatch(piece)):
                words[-1] += piece
            else:
                words.append(piece)
        self._last_pieces = pieces[-2:]
        *args, incomplete = map(_unquoted, words)
        return args[1:], incomplete

    def get_completions(self, args: list[str], incomplete: str) -> list[CompletionItem]:
        found = []
        for item in super().get_completions(args, incomplete):
            if item.type != "plain":
                found.append(item)
            elif item.value.startswith(incomplete):
                found.append(CompletionItem(self._replacement(item.value.removeprefix(incomplete))))
            elif incomplete == self._last_pieces[1]:  # a plugin's choice may differ from what is typed, as in its case
                found.append(CompletionItem(_escaped(item.value)))
        return found

    def _replacement(self, addition: str) -> str:
        """The text that makes bash append ``addition`` to the word."""
        before, piece = self._last_pieces
        unclosed = _CLOSED.sub("", piece, count=1)
        if unclosed in ("", "\\"):
            if _BREAK.fullmatch(piece):
                piece = "@" * piece.endswith("@")
            elif piece and _BREAK.fullmatch(before) and before.endswith("@"):
                piece = "@" + piece
            return piece.removesuffix(unclosed) + _escaped(addition)
        mark = unclosed[0]
        text = _SPECIAL_IN_QUOTES.sub(rf"{mark}\\\g<0>{mark}", unclosed[1:] + addition)
        # bash takes a first and a last quotation mark for those around the word.
        return mark * text.startswith(mark) + text + mark * text.endswith(mark)

    def format_completion(self, item: CompletionItem) -> str:
        """The script expands patterns in this line, and its ``read`` removes one level of backslashes."""
        return f"{item.type}," + re.sub(r"[\\,*?[(]", r"\\\g<0>", item.value)


class _Zsh(_WholeWords, ZshComplete):
    pass


class _Fish(_WholeWords, FishComplete):
    def get_completions(self, args: list[str], incomplete: str) -> list[CompletionItem]:
        """Leave out what would become another key: the script cuts at a comma, and fish does not quote a first ~."""

        def is_changed(value: str) -> bool:
            return "," in value or (not incomplete and value.startswith("~"))

        found = super().get_completions(args, incomplete)
        return [item for item in found if item.type != "plain" or not is_changed(item.value)]


def _escaped(text: str) -> str:
    return _SPECIAL.sub(r"\\\g<0>", text)


def _unquoted(word: str) -> str:
    """The text of a word that may be incomplete."""
    unclosed = _CLOSED.sub("", word, count=1)
    return "".join(split_words(word.removesuffix(unclosed))) + unclosed[1:]


def register_shells() -> None:
    for shell in _Bash, _Zsh, _Fish:
        add_completion_class(shell)
