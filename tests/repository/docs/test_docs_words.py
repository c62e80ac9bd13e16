"""The manual, help texts, messages and docstrings use the field's usual words, so that readers can search for them."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
FILES = (
    *("*.md", "raftkit-*/README.md", "docs/**/*.md", "docs/*.yml", "docs/*.yaml"),
    *("raftkit-*/src/**/*.py", "raftkit-*/src/**/*.tmpl", "raftkit-*/src/**/page.*"),
)

USUAL_WORDS = {
    r"(?<![`*])(un)?sound": "healthy, intact",
    r"(?<!`)mend(s|ed|ing)?": "fix, repair",
    r"outlast\w*": "survive",
    r"(gives?|gave) way": "step down",
    r"hand(s|ed|ing)? over|handovers?": "transfer leadership",
    r"beg(ins?|an|un) (a|the)( new)? cluster|cluster (is|was|has) begun": "bootstrap",
    r"puts? off": "postpone",
    r"it rolls|does not roll(?! back)": "safe for a rolling deploy",
    r"full stop": "downtime",
    r"the way back": "rollback, downgrade",
    r"left-out": "unindexed",
    r"planted (bug|fault)s?": "mutant",
    r"half works?": "partial failure",
    r"anew": "again",
    r"(?<!there )is no (member|voter|error|command|query|field|constant|address|replicated|valid)": "is not a",
    r"also (if|without)": "even if, even without",
}

EXCEPTIONS = (
    "(nodes that half work)",  # messages of earlier releases quote this heading
    "| sound | In a few",  # the glossary explains that message
    "this is no command of",  # a session may store this error, so all releases must agree on its text
)


def text_of(path: Path) -> str:
    """Return the prose of a file on one line. Of a module, that is its docstrings and its strings of several words."""
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".py":
        constants = (node.value for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant))
        text = " | ".join(each for each in constants if isinstance(each, str) and " " in each)
    return " ".join(text.split())


def private_words(text: str) -> list[str]:
    for phrase in EXCEPTIONS:
        text = text.replace(phrase, "")
    return [
        f"{found[0]} -> {usual}"
        for pattern, usual in USUAL_WORDS.items()
        for found in re.finditer(rf"\b(?:{pattern})\b", text.lower())
    ]


def test_private_words_are_found_in_strings_that_wrap_but_not_in_names(tmp_path: Path) -> None:
    module = tmp_path / "module.py"
    module.write_text('"""It hands\n    over."""\nsound = ("n1 is no"\n " member; there is no voter", "mend")\n')
    assert private_words(text_of(module)) == ["hands over -> transfer leadership", "is no member -> is not a"]


@pytest.mark.slow
def test_no_text_has_a_private_word_and_every_exception_is_needed() -> None:
    texts = {path.relative_to(ROOT).as_posix(): text_of(path) for files in FILES for path in ROOT.glob(files)}
    assert {name: words for name, text in texts.items() if (words := private_words(text))} == {}
    assert [phrase for phrase in EXCEPTIONS if not any(phrase in text for text in texts.values())] == []
