"""State machine cases with a crash in the middle of a write, or a second process."""

import asyncio
import time
from functools import partial
from itertools import product
from typing import Any

import msgspec
import pytest

from raftkit_core.errors import StorageError
from raftkit_core.state_machine.interface import AppliedState, RaftStateMachine
from raftkit_core.testing.conformance.crash_states import CrashStates
from raftkit_core.testing.conformance.machine_case import (
    ENTRIES_PER_BATCH,
    Opener,
    StateMachineCase,
    Step,
    chunks_of,
    fingerprint,
)
from raftkit_core.testing.conformance.other_process import KILLED_STEPS, KILLS, Job, after_kill, other_process
from raftkit_core.testing.power import files_in, put_back
from raftkit_core.types.log_id import index_of

STATEMENTS_MAX = 40
"""How many statements of one write fail in turn."""


class Script(msgspec.Struct):
    """Steps, with the results and the state that a machine must have after each. ``steps[n]`` leads to
    ``states[n + 1]``."""

    steps: list[Step] = []
    results: list[list[bytes]] = []
    states: list[tuple[AppliedState, Any]] = []


class MachineCrashCases(StateMachineCase):
    """Cases for the clauses M1 (other processes), M4, M5 and M12 (crashes), M9 (the lock) and M10 (errors)."""

    async def _script(self, count: int, write: str = "apply") -> Script:
        """Run ``count`` steps on a machine of its own. With ``write="restore"``, each step of the script restores the
        snapshot that this machine had after the step."""
        script = Script()
        commands = self.commands(count * ENTRIES_PER_BATCH)
        async with self.opened(self.opener()) as machine:
            script.states.append((AppliedState(), await fingerprint(machine)))
            for at in range(0, len(commands), ENTRIES_PER_BATCH):
                step = Step(
                    at + 1, [machine.codec.encode_command(each) for each in commands[at : at + ENTRIES_PER_BATCH]]
                )
                script.results.append(await step.perform(machine))
                script.states.append((step.applied_state(), await fingerprint(machine)))
                snapshot = await chunks_of(machine) if write == "restore" else None
                script.steps.append(msgspec.structs.replace(step, snapshot=snapshot))
        return script

    async def _check_recovery(self, opener: Opener, script: Script, done: int, begun: int) -> int:
        """Check that the machine is exactly in the state after ``done`` steps, or after ``begun``. Returns which."""
        async with self.opened(opener) as machine:
            state, data = await machine.applied_state(), await fingerprint(machine)
        steps = max(index_of(state.applied), 0) // ENTRIES_PER_BATCH
        assert steps in (done, begun), (
            f"entry {done * ENTRIES_PER_BATCH} was confirmed, the position is {state.applied}"
        )
        assert state == script.states[steps][0], "membership or records are not those of the position"
        is_right = data == script.states[steps][1]
        assert is_right, f"the data is not that of the position {state.applied}: write both in one transaction"
        return steps

    @pytest.mark.parametrize("write", ["apply", "restore"])
    async def test_m5_a_crash_leaves_data_position_and_records_of_one_moment(self, write: str) -> None:
        """With SQLite, a write that is lost here lacks ``PRAGMA synchronous=FULL`` or a journal."""
        opener = self._durable_opener()
        files = self._watched_files()
        script = await self._script(2, write)
        with files:
            crashes = CrashStates(files)
            async with self.opened(opener) as machine:
                for number, step in enumerate(script.steps):
                    await crashes.during(number, partial(step.perform, machine))

        async def check(number: int, has_returned: bool) -> None:
            await self._check_recovery(opener, script, number + has_returned, number + 1)

        await crashes.check_each(check)

    @pytest.mark.parametrize("write", ["apply", "restore"])
    async def test_m5_what_was_confirmed_survives_a_power_loss(self, write: str) -> None:
        self._durable_opener()
        script = await self._script(2, write)
        opener = self.opener()
        for done, step in enumerate(script.steps, 1):
            with self.power() as power:
                async with self.opened(opener) as machine:
                    await step.perform(machine)
                    power.cut()
                power.restore()
            await self._check_recovery(opener, script, done, done)

    @pytest.mark.process  # no process, but too slow for every run
    async def test_m12_what_a_start_finds_after_a_kill_survives_a_power_loss(self) -> None:
        opener = self._durable_opener()
        self._watched_files()
        applied = await self._script(2)
        restored = await self._script(2, "restore")

        async def fill(machine: RaftStateMachine) -> None:
            await applied.steps[0].perform(machine)
            await restored.steps[1].perform(machine)

        async def read(machine: RaftStateMachine) -> object:
            return await machine.applied_state(), await fingerprint(machine)

        await self._check_double_fault("state_machine", opener, self._changed_context(opener), fill, read)

    @pytest.mark.process
    @pytest.mark.timeout(120)
    @pytest.mark.parametrize("write", ["apply", "restore"])
    async def test_m5_a_killed_process_leaves_data_position_and_records_of_one_batch(self, write: str) -> None:
        """Each kill comes a little later in a write."""
        opener = self._durable_opener()
        at = 0
        with other_process(self._last_url(), self.folder) as run:
            script = await self._script(KILLS * KILLED_STEPS, write)
            for kill in range(KILLS):
                steps = script.steps[at : at + KILLED_STEPS]
                done = at + len(run(Job("state_machine", "kill", steps=steps, share=kill / KILLS)))
                at = await after_kill(partial(self._check_recovery, opener, script, done, done + 1))

    @pytest.mark.process  # no process, but too slow for every run
    @pytest.mark.parametrize("write", ["apply", "restore"])
    async def test_m10_whichever_statement_of_sqlite_fails_nothing_is_refused_or_half_done(self, write: str) -> None:
        """A machine may get over an error by trying again. If it reports one, that is a ``StorageError``."""
        pytest.importorskip("sqlite3")
        from raftkit_core.testing.conformance.failing_statements import ERRORS, failing_statements

        opener = self._durable_opener()
        self._watched_files()
        script, applied = await self._script(3, write), await self._script(3)
        async with self.opened(opener) as machine:
            await script.steps[0].perform(machine)
        image = files_in(self.folder)
        step = script.steps[1]
        for number, name in product(range(STATEMENTS_MAX), ERRORS):
            put_back(self.folder, image)
            with failing_statements() as statements:
                async with self.opened(opener) as machine:
                    statements.fail(number, name)
                    [first] = await asyncio.gather(step.perform(machine), return_exceptions=True)
                    statements.fail(-1)
                    if statements.failed is None:
                        return None if number else pytest.skip("this machine does not write through sqlite3")
                    at = 1 if isinstance(first, BaseException) else 2
                    [second] = await asyncio.gather(applied.steps[at].perform(machine), return_exceptions=True)
            failed = f"after {name} at {statements.failed[:80]!r}"
            has_stopped = isinstance(second, StorageError)
            is_right = first == (script.results[1] if write == "apply" else []) or isinstance(first, StorageError)
            assert is_right, f"the outcome is {first!r} {failed}"
            assert has_stopped or (second == script.results[at] and (at, write) != (1, "apply")), f"it goes on {failed}"
            await self._check_recovery(opener, script, at + (not has_stopped), 2 if has_stopped else at + 1)
        return None

    @pytest.mark.process
    async def test_m1_another_process_gives_equal_results_and_states_at_another_time(self) -> None:
        """That process has another seed for ``hash``, and so another order of sets."""
        self.opener()
        with other_process(self._last_url(), self.folder) as run:
            script = await self._script(40)
            await asyncio.sleep(1 - time.time() % 1)  # a database's clock shows another second
            *results, state = run(Job("state_machine", "apply", steps=script.steps))
        assert results == script.results
        is_equal = state == script.states[-1][1]
        assert is_equal, "the state depends on the process or on the time"

    @pytest.mark.process
    async def test_m9_an_opener_in_another_process_is_refused(self) -> None:
        opener = self._durable_opener()
        with other_process(self._last_url(), self.folder) as run:
            async with self.opened(opener):
                await opener().close()  # closing any descriptor of a file ends a lock of fcntl on it
                refusals = await asyncio.to_thread(run, Job("state_machine", "open"))
        assert refusals, "a second process has opened the state"
        assert "n1" in refusals[0]
