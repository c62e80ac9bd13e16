"""Machines of a class with ``run_on="leader"``, driven as nodes drive them, but without a cluster."""

from collections import deque

import msgspec

from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.schema import encode_call, query_as_json
from raftkit_core.replicated.tracking.timers import Fire
from raftkit_core.testing.conformance.machine_case import batch_of, chunks_of, meta_at, stream


def on_leader(kind):
    return type(kind.__name__, (kind,), {}, run_on="leader")


def machine_of(kind):
    machine = machine_type.__wrapped__(kind)()
    machine.cluster_level = machine.leader_runs_from
    machine.reset()
    return machine


def finished(awaitable):
    """Run a coroutine that waits only at checkpoints. Call ``no_checkpoints`` first."""
    try:
        awaitable.send(None)
    except StopIteration as done:
        return done.value
    raise AssertionError("it waits")


def no_checkpoints(monkeypatch):
    async def take(*_):
        pass

    monkeypatch.setattr("raftkit_core.util.checkpoint._Scheduler.take", take)


def apply(machine, effect):
    """Return the result or the refusal of an effect."""
    results = machine.apply(batch_of(1, [machine.decode_effect(effect)]))
    (result,) = results if isinstance(results, list) else finished(results)
    return result


def restored(machine, kind):
    other = machine_of(kind)
    finished(other.restore(meta_at(1), stream(finished(chunks_of(machine)))))
    assert not other.has_other_hash
    return other


class Leader:
    """A leader with its log, reached as a remote client reaches it. Effects wait in ``flying`` until they are applied
    to the leader and its ``followers``."""

    def __init__(self, kind, machine=None, followers=()):
        self.machine = machine or machine_of(kind)
        self.followers = list(followers)
        self.app = kind(self)
        self.log, self.flying, self.time_ms = [], deque(), self.machine.time_ms
        self.elect()

    def elect(self):
        self.apply()
        self.copy = finished(self.machine.working_copy())

    def run(self, call):
        """Run a call, and return its effect. The caller keeps or undoes it."""
        codec = self.machine.codec
        body = codec.encode_command(call if type(call) is Fire else codec.decode_request(encode_call(call)))
        self.time_ms += 1
        return self.copy.run(codec.decode_command(body), len(self.log) + 1, self.time_ms)

    def keep(self, effect):
        self.copy.keep()
        self.log.append(effect)
        self.flying.append(effect)

    def apply(self, left=0):
        """Apply all but ``left`` effects, and return their results."""
        results = []
        while len(self.flying) > left:
            effect = self.flying.popleft()
            results.append(apply(self.machine, effect))
            for follower in self.followers:
                assert repr(apply(follower, effect)) == repr(results[-1])
                assert follower.outcomes == self.machine.outcomes
        return results

    def write(self, call):
        self.keep(self.run(call))
        if isinstance(result := self.apply()[-1], CommandRejected):
            raise result
        return result

    def read(self, call, policy):
        return self.machine.query(msgspec.to_builtins(query_as_json(call)))
