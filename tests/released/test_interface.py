"""What each release offered is still there: Python names and arguments, commands and options, HTTP routes.

Names, options, routes and fields may be added. A program written for a release must not need additional arguments, and
must find every response field that it found before.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import interface
import pytest

HERE = Path(__file__).parent
each_release = pytest.mark.parametrize("release", sorted(HERE.glob("0.*")), ids=lambda folder: folder.name)


def parameters(text: str) -> list[inspect.Parameter]:
    """Parameters as ``interface.arguments`` writes them."""
    found: dict[str, Any] = {}
    exec(f"def function{text or '()'}: ...", found)
    return list(inspect.signature(found["function"]).parameters.values())


def breaks(released: str, today: str) -> list[str]:
    """List the ways in which the signature ``today`` breaks calls that were valid for the signature ``released``."""
    before, after = parameters(released), parameters(today)
    by_name = {each.name: each for each in after}
    takes_any = any(each.kind is each.VAR_KEYWORD for each in after)
    problems = []
    for place, old in enumerate(before):
        new = by_name.get(old.name)
        if new is None:
            problems += [] if takes_any else [f"{old.name} is gone"]
        elif old.kind is old.POSITIONAL_OR_KEYWORD and (new.kind is not old.kind or after[place] is not new):
            problems.append(f"{old.name} has another place")
        elif new.default is new.empty and old.default is not old.empty:
            problems.append(f"{old.name} must be given")
    known = {each.name for each in before}
    variable = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    must = [each.name for each in after if each.default is each.empty and each.kind not in variable]
    return problems + [f"{name} is new and must be given" for name in must if name not in known]


@each_release
def test_python_names_take_the_arguments_they_took(release: Path) -> None:
    problems = []
    for line in (release / "python.txt").read_text().splitlines():
        name, bracket, rest = line.removeprefix("abstract ").partition("(")
        try:
            today = interface.arguments(interface.resolve(name))
        except (ImportError, AttributeError) as error:
            problems.append(f"{name}: {error}")
        else:
            problems += [f"{name}: {problem}" for problem in breaks(bracket + rest, today) if bracket]
    assert problems == []


@each_release
def test_interfaces_require_no_more_methods_than_released_plugins_have(release: Path) -> None:
    recorded = (release / "python.txt").read_text()
    today = interface.python_lines(interface.python_names(recorded))
    assert abstract(today) <= abstract(recorded.splitlines())


def abstract(lines: Iterable[str]) -> set[str]:
    return {line.partition("(")[0] for line in lines if line.startswith("abstract ")}


@each_release
def test_every_command_takes_the_arguments_and_options_it_took(release: Path) -> None:
    today = {name: (places, options) for name, places, options in map(split, interface.command_lines())}
    _, _, everywhere = split(next(interface.command_lines()))
    for name, places, options in map(split, (release / "commands.txt").read_text().splitlines()):
        assert name in today, name
        assert today[name][0][: len(places)] == places, name
        assert options <= today[name][1] | everywhere, name


def split(line: str) -> tuple[str, list[str], set[str]]:
    """A command's name, its arguments and its options."""
    words = line.split()
    options = {word for word in words if word.startswith("-")}
    places = [word for word in words if word.isupper()]
    return " ".join(word for word in words if word not in options and word not in places), places, options


@each_release
def test_every_route_takes_and_gives_what_it_did(release: Path) -> None:
    recorded = json.loads((release / "http.json").read_text())
    today = interface.http_api()
    problems = []
    for name, old in recorded["routes"].items():
        new = today["routes"].get(name)
        if new is None:
            problems.append(f"{name} is gone")
            continue
        problems += [f"{name}: {each}" for each in request_breaks(old["parameters"], new["parameters"])]
        same = old["status"] == new["status"]
        if (
            not same
            or not old["takes"].items() <= new["takes"].items()
            or not old["gives"].items() <= new["gives"].items()
        ):
            problems.append(f"{name}: {old} became {new}")
    for name, old in recorded["types"].items():
        new = today["types"].get(name, {})
        missing = {field.rstrip("!") for field in old} - {field.rstrip("!") for field in new}
        problems += [f"{name}.{field} is gone" for field in missing]
        if "Request" in name or name == "NodeBody":
            problems += [f"{name}: {each}" for each in request_breaks(old, new)]
    assert problems == []
    assert recorded["errors"].items() <= today["errors"].items()


def request_breaks(released: Iterable[str], today: Iterable[str]) -> list[str]:
    """List the request fields that were removed or have become required since the release. ``!`` marks a required
    field."""
    old, new = set(released), set(today)
    gone = {name.rstrip("!") for name in old} - {name.rstrip("!") for name in new}
    return [f"{name} is gone" for name in gone] + [f"{name} must be given" for name in new - old if name.endswith("!")]


@pytest.mark.parametrize(
    ("released", "today", "problems"),
    [
        ("(a, b=0)", "(a, b=0, c=0, *, d=0)", []),
        ("(a, b=0)", "(a, c=0, b=0)", ["b has another place"]),
        ("(a, b=0)", "(a, *, b=0)", ["b has another place"]),
        ("(a, b=0)", "(a, b)", ["b must be given"]),
        ("(a)", "()", ["a is gone"]),
        ("(a, *, b)", "(a, **options)", []),
        ("(a)", "(a, b)", ["b is new and must be given"]),
    ],
)
def test_incompatible_signature_changes_are_detected(released: str, today: str, problems: list[str]) -> None:
    assert breaks(released, today) == problems


def test_released_helpers_that_no_page_showed_still_work() -> None:
    from raftkit_core.types.entry import NORMAL, ends_of, last_log_id, payloads_of, proposed
    from raftkit_core.types.log_id import LogId
    from raftkit_core.types.vote import LeaderId
    from raftkit_http.api import ClientApi, attach

    first, last = (LogId(LeaderId(1, "n1"), index) for index in (4, 5))
    batch = proposed(first, 0, NORMAL, [b"a", b"b"])
    for entries in (batch, list(batch)):
        assert (ends_of(entries), last_log_id(entries)) == ((first, last), last)
        assert list(payloads_of(entries)) == [b"a", b"b"]
    assert inspect.signature(attach).return_annotation == ClientApi.__name__
