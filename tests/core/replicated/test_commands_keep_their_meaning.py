"""A command that every node runs does what it did in 0.1.23, or a stored log would replay to another state."""

import pytest

from raftkit_core import Replicated, command
from raftkit_core.recipes import ExpiringDict, WorkQueue
from raftkit_core.testing import rehearse
from raftkit_core.types.keys import DeleteResult, IfResult, RangeResult
from raftkit_core.types.kv import WriteResult

REFUSAL = "'<=' not supported between instances of 'int' and 'NoneType'"


class App(Replicated):
    cache: ExpiringDict[int, int]
    jobs: WorkQueue[int]

    @command
    def list_both(self, limit: int | None) -> list[str]:
        found = []
        for listing in (lambda: self.cache.items(limit), lambda: self.jobs.dead_letters(limit=limit)):
            try:
                found.append(str(listing().result()))
            except TypeError as error:
                found.append(str(error))
        return found

    @command
    def truths(self, write: WriteResult, delete: DeleteResult, condition: IfResult, found: RangeResult) -> list[bool]:
        return [bool(each) for each in (write, delete, condition, found)]


class Everywhere(App, run_on="all"):
    pass


@pytest.mark.parametrize(("kind", "outcome"), [(App, "[]"), (Everywhere, REFUSAL)])
def test_a_recipe_refuses_none_as_its_limit_only_there(kind, outcome):
    app = rehearse(kind)
    assert app.list_both(None).result() == [outcome] * 2
    assert app.list_both(5).result() == ["[]"] * 2
    assert app.cache.items(None).result() == app.jobs.dead_letters(None).result() == []


@pytest.mark.parametrize(("kind", "truth"), [(App, False), (Everywhere, True)])
def test_a_result_that_has_done_nothing_is_true_only_there(kind, truth):
    results = WriteResult(1, changed=False), DeleteResult(1, 0), IfResult(1, False), RangeResult(1)
    assert rehearse(kind).truths(*results).result() == [truth] * 4
    assert not any(results)
