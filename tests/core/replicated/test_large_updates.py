"""``update()`` assigns many keys in batches. That must equal assigning them one by one, as earlier releases do."""

from contextlib import suppress

import pytest
from class_forms import both_forms
from tills import running

from raftkit_core import Config, Replicated, command, query
from raftkit_core.errors import BadCommand, ConfigError
from raftkit_core.replicated.encoding.values import STEP_ITEMS
from raftkit_core.testing import rehearse

sizes = pytest.mark.parametrize("count", [STEP_ITEMS, STEP_ITEMS + 1, 3 * STEP_ITEMS])


def edit(rows, keys):
    """Update keys that are new, committed, already assigned, and just removed."""
    rows[keys[1]] = -1
    rows.pop(keys[2], None)
    rows.update({key: len(rows) for key in reversed(keys)})


class Table(Replicated):
    rows: dict[int, int]

    @command
    def change(self, keys: list[int], fails: bool = False) -> None:
        edit(self.rows, keys)
        if fails:
            raise ValueError("undone")

    @command
    def change_in_vain(self, keys: list[int]) -> None:
        with suppress(ValueError):
            self.change(keys, fails=True).result()

    @query
    def pairs(self) -> list[tuple[int, int]]:
        return list(self.rows.items())

    @query
    def meddle(self, count: int) -> None:
        self.rows.update(dict.fromkeys(range(count), 0))


@sizes
@both_forms(Table)
def test_values_and_order_are_those_of_a_plain_dict(kind, count):
    plain = {}
    table = rehearse(kind)
    for first in 0, 100:
        keys = list(range(first, first + count))
        with pytest.raises(ValueError, match="undone"):
            table.change(keys, fails=True).result()
        table.change_in_vain(keys).result()
        assert table.pairs().result() == list(plain.items())
        table.change(keys).result()
        edit(plain, keys)
        assert table.pairs().result() == list(plain.items())


@sizes
def test_a_query_cannot_update(count):
    table = rehearse(Table)
    with pytest.raises(ConfigError, match="in a command only"):
        table.meddle(count).result()
    assert table.pairs().result() == []


@pytest.mark.virtual_time
@both_forms(Table)
async def test_the_hint_for_too_large_an_argument_is_to_split_it(kind):
    async with running(1, kind) as (_, raft):
        with pytest.raises(BadCommand, match="max_request_values") as refused:
            await kind(raft).change([0] * (Config().max_request_values + 1))
    assert "split" in refused.value.hint
