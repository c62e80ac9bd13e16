"""The recorded seeds that find each mutant, and a summary of how many mutants are found."""

from __future__ import annotations

from pathlib import Path

import msgspec

from raftkit_core.testing.simulation.mutants.mutant import MUTANTS, Mutant

RECORD = Path(__file__).with_name("recorded.json")
SEEDS = 50
"""Number of seeds that a mutant is tried on, beginning with 0."""


class Kill(msgspec.Struct, frozen=True):
    seed: int
    check: str


class Record(msgspec.Struct):
    """How one mutant is found.

    ``tried`` seeds were run, and ``kills`` lists the first ones that found the mutant. If no seed found it, ``test``
    names a test that finds it.
    """

    tried: int
    kills: list[Kill]
    profile: str = "mixed"
    test: str = ""


def load() -> dict[str, Record]:
    """Return the record of the seeds that find each mutant, by mutant id."""
    return msgspec.json.decode(RECORD.read_bytes(), type=dict[str, Record])


def save(records: dict[str, Record]) -> None:
    known = {each: records[each] for each in MUTANTS if each in records}
    rows = [f"  {msgspec.json.encode(each).decode()}: {msgspec.json.encode(known[each]).decode()}" for each in known]
    RECORD.write_text("{\n" + ",\n".join(rows) + "\n}\n")


def countable() -> list[Mutant]:
    """The mutants that can be found."""
    return [each for each in MUTANTS.values() if not each.equivalent]


def soon_killed(records: dict[str, Record]) -> set[str]:
    """The mutants that one of the first ``SEEDS`` seeds finds."""
    return {
        each.id
        for each in countable()
        if each.id in records and (kills := records[each.id].kills) and kills[0].seed < SEEDS
    }


def summary(records: dict[str, Record]) -> str:
    """How many of the mutants are found, in one sentence."""
    mutants = countable()
    by_seeds = [each.id for each in mutants if each.id in records and records[each.id].kills]
    by_tests = [each.id for each in mutants if each.id in records and not records[each.id].kills]
    return (
        f"{len(mutants)} known bugs, planted one at a time: the simulator finds {len(by_seeds)}"
        f" ({len(soon_killed(records))} of them within {SEEDS} seeds), ordinary tests find {len(by_tests)} more."
    )
