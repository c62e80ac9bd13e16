"""The recorded seeds with which the simulator finds each mutant, and a summary of how many it finds."""

from pathlib import Path

import msgspec

from selftest.mutants.mutant import MUTANTS, Mutant

RECORD = Path(__file__).with_name("recorded.json")
SEEDS = 50
"""Number of random seeds, counted from 0, with which the simulator tries to find a mutant."""
SEARCHED = {"engine": 450, "runtime": 150}
"""Number of seeds, counted from 0, after which the search for a mutant gives up, by ring."""


class Kill(msgspec.Struct, frozen=True):
    seed: int
    check: str


class Record(msgspec.Struct):
    """How one mutant is found.

    ``tried`` seeds were run, and ``kills`` lists the first ones that found the bug. If no seed found it, ``test`` is
    the name of an ordinary test that finds it.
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
    """Return the mutants that have an observable effect, and so can be found."""
    return [each for each in MUTANTS.values() if not each.equivalent]


def seeds_to_try(mutant: str, record: Record) -> list[int]:
    """Return the recorded seeds of a mutant, and then those of a search. Any change of timing can make a recorded
    seed miss its bug."""
    recorded = [kill.seed for kill in record.kills]
    return recorded + [seed for seed in range(SEARCHED[MUTANTS[mutant].ring]) if seed not in recorded]


def soon_killed(records: dict[str, Record]) -> set[str]:
    """Return the ids of the mutants that one of the first ``SEEDS`` seeds finds."""
    return {
        each.id
        for each in countable()
        if each.id in records and (kills := records[each.id].kills) and kills[0].seed < SEEDS
    }


def summary(records: dict[str, Record]) -> str:
    """Return one sentence that says how many mutants the simulator finds, and how many ordinary tests find."""
    mutants = countable()
    by_seeds = [each.id for each in mutants if each.id in records and records[each.id].kills]
    by_tests = [each.id for each in mutants if each.id in records and not records[each.id].kills]
    return (
        f"{len(mutants)} mutants (deliberate bugs), one at a time: the simulator finds {len(by_seeds)}"
        f" ({len(soon_killed(records))} of them within {SEEDS} seeds), ordinary tests find {len(by_tests)} more."
    )
