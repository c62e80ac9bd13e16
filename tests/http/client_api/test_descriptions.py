"""The main objects describe themselves, and errors say where to look."""

import errno
import inspect
import traceback

import pytest
from connections import connected, done, each_connection, entered
from mailer import Mailer

from raftkit_core.errors import Unreachable
from raftkit_http import Client, SyncClient
from raftkit_http.api.metrics import Counts, ProposalCollector

pytestmark = pytest.mark.slow


@each_connection("leader", "SyncRaft", "Client", "SyncClient", "raftkit_node")
@pytest.mark.thorough(unless="leader")
async def test_each_object_has_a_repr_that_never_raises(kind):
    async def program(handle):
        async with entered(await done(handle.open_session())) as session, entered(handle.lock("door")) as held:
            call = Mailer(handle).send("secret")
            found = handle, session, held, call
            for each, word in zip(found, ("mailer/1|http://", "s left", "door", "call of send"), strict=True):
                assert any(part in repr(each) for part in word.split("|"))
                assert "secret" not in repr(each)
            await call
            return found

    async with connected(kind, Mailer) as cluster:
        found = await cluster.run(program(cluster.handle))
    for each in found:
        assert " object at " not in repr(each)
        blank = object.__new__(type(each))
        vars(blank)["_is_begun"] = True
        assert " object at " in repr(blank)


@pytest.mark.parametrize("owner", [Client, SyncClient])
def test_a_client_shows_no_token(owner):
    client = owner(["http://127.0.0.1:1"], token="secret")
    assert repr(client) == f"<{owner.__name__} of http://127.0.0.1:1 at {id(client):#x}>"


@each_connection("leader", "SyncRaft")
async def test_nodes_of_two_clusters_do_not_share_a_key_in_a_cache(kind):
    async with connected(kind) as one, connected(kind) as other:
        assert repr(one.handle).rpartition(" at ")[2] != repr(other.handle).rpartition(" at ")[2]


def test_the_docstring_of_the_client_names_each_argument():
    assert [
        name for name in inspect.signature(Client).parameters if f"    {name}: " not in inspect.getdoc(Client)
    ] == []


async def test_a_remote_caller_is_sent_to_the_log_which_has_every_frame(caplog):
    async with connected("Client", Mailer) as cluster:
        with pytest.raises(ZeroDivisionError) as bug:
            await Mailer(cluster.handle).crash()
        with pytest.raises(Exception, match="secret list") as refusal:
            await Mailer(cluster.handle).send("secret list")
    assert "crash() failed on a node, whose log has the traceback" in "".join(traceback.format_exception(bug.value))
    assert "log" not in "".join(traceback.format_exception_only(refusal.value.__cause__))
    assert "self.sent //= 0" in caplog.text
    assert "schema.py" in caplog.text


@pytest.mark.thorough
async def test_a_client_without_files_says_so(monkeypatch):
    def refuse(*arguments, **options):
        raise OSError(errno.EMFILE, "Too many open files")

    async with connected("Client") as cluster:
        with monkeypatch.context() as patch:
            patch.setattr("aiohappyeyeballs.start_connection", refuse)
            for call in cluster.handle.kv_get("key"), anext(cluster.handle.watch()):
                with pytest.raises(Unreachable, match="this program has run out of open files") as refusal:
                    await call
                assert "ulimit -n" in refusal.value.hint


@pytest.mark.parametrize(("value", "count"), [("", 2), ("false", 2), ("True", 0), ("1", 0)])
def test_created_series_can_be_turned_off(monkeypatch, value, count):
    monkeypatch.setenv("PROMETHEUS_DISABLE_CREATED_SERIES", value)
    (counts := Counts("calls", "", ["name"])).add(("a",), 1)
    names = [
        each.name for kind in (counts, ProposalCollector()) for family in kind.collect() for each in family.samples
    ]
    assert sum(name.endswith("_created") for name in names) == count
