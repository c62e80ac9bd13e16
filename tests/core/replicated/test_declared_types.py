"""A value comes back as it was declared, or the class is refused. ``--seeds FIRST:COUNT`` runs other seeds."""

import dataclasses
import importlib.util
import sys
from collections import deque
from collections.abc import Mapping

import attrs
import msgspec
import pydantic
import pytest
from seeding import seeds

from core.replicated.random_annotations import Program
from raftkit_core.errors import ConfigError
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing import rehearse
from raftkit_core.testing.conformance.machine_case import chunks_of, meta_at, stream

pytestmark = pytest.mark.slow

PROGRAMS_OF_A_SEED = 25


def shown(value):
    """Spell a value with the types of all that is in it. The state has containers of its own."""
    if isinstance(value, Mapping):
        kind = "frozendict" if type(value).__name__ == "frozendict" else "dict"
        return f"{kind}({', '.join(f'{shown(key)}: {shown(each)}' for key, each in value.items())})"
    if isinstance(value, list | deque | tuple):
        kind = next(each for each in type(value).__mro__ if not each.__module__.startswith("raftkit"))
        return f"{kind.__name__}({', '.join(map(shown, value))})"
    if (
        isinstance(value, msgspec.Struct | pydantic.BaseModel)
        or dataclasses.is_dataclass(value)
        or attrs.has(type(value))
    ):
        return f"{type(value).__name__}({shown(value.field)})"
    return repr(value)


def imported(source, folder, name, monkeypatch):
    (path := folder / f"{name}.py").write_text(source)
    spec = importlib.util.spec_from_file_location(name, path)
    module = importlib.util.module_from_spec(spec)
    module.shown = shown
    monkeypatch.setitem(sys.modules, name, module)
    spec.loader.exec_module(module)
    return module


def is_from_raftkit(error):
    last = error.__traceback__
    while last is not None and "raftkit_core" not in last.tb_frame.f_code.co_filename:
        last = last.tb_next
    return last is not None


async def check(module):
    app = rehearse(module.App)
    module.holder(app).put(module.VALUE).result()
    assert module.holder(app).seen().result() == shown(module.VALUE)
    rehearsal = app._raftkit.connection
    restarted = machine_type(module.App)()
    await restarted.restore(meta_at(1), stream(await chunks_of(rehearsal.machine)))
    assert not restarted.has_other_hash
    rehearsal.machine = restarted
    assert module.holder(app).seen().result() == shown(module.VALUE)
    assert shown(module.holder(app).get().result()) == shown(module.VALUE)


@pytest.mark.filterwarnings("ignore::UserWarning")  # pydantic's, about ReadOnly
@pytest.mark.parametrize("seed", seeds(8))
@pytest.mark.thorough(keep_one_in=3)
async def test_a_value_passes_a_command_a_restart_and_a_query_or_its_class_is_refused(seed, tmp_path, monkeypatch):
    accepted = 0
    for number in range(PROGRAMS_OF_A_SEED):
        source = Program(f"{seed} {number}").source
        try:
            module = imported(source, tmp_path, f"program_{seed}_{number}", monkeypatch)
            machine_type(module.App)
        except ConfigError:
            continue
        except Exception as error:  # Python or a library may refuse the program
            assert not is_from_raftkit(error), source  # noqa: PT017
            continue
        accepted += 1
        try:
            await check(module)
        except Exception as error:
            error.add_note(source)
            raise
    assert accepted > PROGRAMS_OF_A_SEED / 5
