"""The linearizability check knows increments."""

import asyncio

import pytest

from raftkit_core.testing.cluster import outcome
from raftkit_core.testing.linearizability import judge
from raftkit_core.testing.linearizability.history import Operation


@pytest.mark.parametrize(
    ("steps", "is_right"),
    [
        ("1 2 get=2", True),
        ("1 1", False),
        ("1 3", False),
        ("2 1", False),
        ("1 unknown 3", True),
        ("1 unknown 2 get=3", True),
        ("1 unknown 4", False),
        ("1 3 unknown", False),
        ("1 failed 3", False),
        ("1 2 get=1", False),
        ("put=7 8 put=x refused", True),
        ("put=7 refused", False),
    ],
)
def test_a_lost_or_doubled_increment_is_found(steps, is_right):
    def operation(at, step):
        word, _, value = step.partition("=")
        facts = {"get": {"kind": "get", "found": value}, "put": {"kind": "put", "value": value}}.get(word)
        facts = facts or {"kind": "increment", "value": "1", "found" if word.isdigit() else "outcome": word}
        return Operation(client="c", key="k", called=at, returned=at + 0.5, **{"outcome": "ok"} | facts)

    report = judge([operation(*each) for each in enumerate(steps.split())])
    assert (not report.findings, report.undecided) == (is_right, [])
    assert bool(report) is is_right


@pytest.mark.slow
@pytest.mark.parametrize("raftkit_cluster", range(3), indirect=True)
@pytest.mark.thorough(unless="^2$")
async def test_a_counter_is_linearizable_under_faults(raftkit_cluster):
    async def count(client):
        while not disturbing.done():
            await outcome(client.increment("n"))
            await outcome(client.get("n"))
            await asyncio.sleep(0.1)

    disturbing = asyncio.create_task(raftkit_cluster.disturb(15))
    await asyncio.gather(disturbing, *(count(raftkit_cluster.client(name)) for name in "abc"))
    await raftkit_cluster.settle()
    assert int(await raftkit_cluster.client().get("n")) > 10
    assert raftkit_cluster.judged().decided_by == {"search": 1}
