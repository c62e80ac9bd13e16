"""Logs and snapshots of classes with pydantic models give the state that 0.1.14 gave."""

import json
from pathlib import Path
from random import Random

import clean_commands
import pytest
from mixed_cluster import TODAY

from raftkit_core.testing.conformance.machine_case import chunks_of, meta_at, stream

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]

HERE = Path(__file__).parent


@pytest.mark.virtual_time
async def test_random_logs_replay_alike_and_their_snapshots_reach_level_5(python_0_1_14, tmp_path, monkeypatch):
    from replay_models import at_level_4, shown_state

    from core.replicated.random_models import Release, Surroundings, random_design

    def replayed(python):
        environment = {"PYTHONPATH": str(HERE.parent), "PYTHONHASHSEED": "1"}
        printed = clean_commands.run(python, "replay_models.py", tmp_path, cwd=HERE, seconds=120, **environment)
        return json.loads(printed)

    monkeypatch.setattr(Surroundings, "folder", tmp_path)
    both = [(seed, *each) for seed, each in enumerate(zip(replayed(python_0_1_14), replayed(TODAY), strict=True))]
    accepted = [each for each in both if each[1] is not None]
    assert len(accepted) > 60
    for day in (0, 1):  # on the later day, 0.1.14 cannot restore some of its own snapshots
        Surroundings.begin(day)
        for seed, old, new in accepted:
            assert new | {"snapshot": ""} == old | {"snapshot": ""}, f"seed {seed}"
            machine = at_level_4(Release(random_design(Random(seed))))
            await machine.restore(meta_at(20), stream([bytes.fromhex(old["snapshot"])]))
            assert (shown_state(machine), machine.digest()) == (old["state"], old["digest"]), f"seed {seed}"
            machine.system_level = 5
            await machine.enter_level()
            await machine.restore(meta_at(20), stream(await chunks_of(machine)))
            assert not machine.has_other_hash, f"seed {seed}"
            assert (shown_state(machine), machine.digest()) == (old["state"], old["digest"]), f"seed {seed}"
