"""Saves a scenario (the timed faults and operations of a simulation) as JSON in a pytest file, and replays it."""

from contextlib import nullcontext
from typing import Any

import msgspec

from selftest.harnesses import HARNESSES
from selftest.mutants import applied
from selftest.report import SeedReport, Violation


def run_one(ring: str, scenario: Any, mutant: str | None = None) -> SeedReport:
    """Play ``scenario`` on the simulator named ``ring``, with ``mutant`` if one is given."""
    with applied(mutant) if mutant else nullcontext():
        return HARNESSES[ring].run(scenario)


def replay(ring: str, scenario: str | bytes, *, mutant: str | None = None) -> SeedReport:
    """Play a scenario that was saved as JSON, on the simulator named ``ring`` ("engine" or "runtime").

    Raises: msgspec.ValidationError for invalid text; KeyError for an unknown ``ring`` or ``mutant``.
    """
    return run_one(ring, msgspec.json.decode(scenario, type=HARNESSES[ring].scenario), mutant)


def to_text(scenario: Any) -> str:
    """Return ``scenario`` as JSON with one action per line."""
    fields = msgspec.to_builtins(scenario)
    actions = fields.pop("actions")
    lines = [f'  "{name}": {msgspec.json.encode(value).decode()},' for name, value in fields.items()]
    rows = ",\n".join(f"    {msgspec.json.encode(action).decode()}" for action in actions)
    lines.append(f'  "actions": [\n{rows}\n  ]' if rows else '  "actions": []')
    return "{\n" + "\n".join(lines) + "\n}"


def pytest_file(ring: str, scenario: Any, violation: Violation, command: str, mutant: str | None = None) -> str:
    """Return the source of a pytest file that replays ``scenario`` and fails if any rule is violated."""
    planted = f"\nThe mutant {mutant} is switched on.\n" if mutant else ""
    message = violation.message.splitlines()[0].replace("\\", "/").replace('"""', "'''")[:300]
    named = f', mutant="{mutant}"' if mutant else ""
    return f'''"""A scenario that the self-test found and shortened: {len(scenario.actions)} actions left.

{violation.check}: {message}
{planted}
The whole seed: {command}
"""

from selftest.replaying import replay

SCENARIO = r\'\'\'
{to_text(scenario)}
\'\'\'


def test_seed_{scenario.seed}_of_the_{ring}_ring() -> None:
    report = replay("{ring}", SCENARIO{named})
    assert report.violation is None, report.violation
    assert not report.undecided
'''
