"""What each release offered is still there: Python names and arguments, commands and options, HTTP routes.

Names, options, routes and fields may be added. A program written for a release must not need additional arguments, and
must find every response field that it found before.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterable
from pathlib import Path

import griffe
import interface
import pytest

HERE = Path(__file__).parent
each_release = pytest.mark.parametrize("release", sorted(HERE.glob("0.*")), ids=lambda folder: folder.name)


def breaks(released: str, today: str) -> list[str]:
    """List the ways in which the signature ``today`` breaks calls that were valid for the signature ``released``."""
    if released == today:
        return []
    modules = [griffe.visit("m", Path("m.py"), f"def function{each or '()'}: ...") for each in (released, today)]
    return [f"{each.kind.value}: {released} became {today}" for each in griffe.find_breaking_changes(*modules)]


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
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


def test_incompatible_signature_changes_are_detected() -> None:
    assert breaks("(a, b=0)", "(a, c=0, b=0)")
    assert not breaks("(a, b=0)", "(a, b=0, c=0)")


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
