"""The manual's procedure for a command that crashes every node, with real processes of this release and of 0.1.14."""

import asyncio
import re
import subprocess

import pytest
from mixed_cluster import TODAY, Release, lead, start, started
from waiting import eventually

from raftkit_core.errors import RaftError
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]

MACHINE = "import:greedy:Greedy"
NEW = Release(TODAY, MACHINE)


def storage(node, *arguments, python=None):
    store = ["--id", node.id, "--data-dir", node.folder, "--state-machine", MACHINE]
    command = [python or node.python, "-m", "raftkit_cli", "--yes", "storage", *arguments, *store]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, " ".join((done.stdout + done.stderr).split())


async def logs(node, text):
    async def has_logged():
        return text in node.tail(1000)

    await eventually(has_logged)


def kill_all(cluster):
    for node_id in cluster.nodes:
        cluster.kill(node_id)


async def crash(cluster):
    """Send the command that ends every node, and follow steps 1 and 2. Returns the index of its entry."""
    await eventually(cluster.leader)
    async with Client(cluster.addresses, timeout=30) as client:
        await client.call_command("add", {"amount": 1})
        await lead(cluster, "n1")
        await cluster.agreed()
    for node in cluster.nodes.values():
        (node.folder / "small").touch()
    async with Client(cluster.addresses[:1], discover=False, timeout=2) as client:
        with pytest.raises(RaftError):
            await client.call_command("add", {"amount": 1000})

    async def has_lost_its_majority():
        return sum(node.exit_code == 137 for node in cluster.nodes.values()) >= 2

    while not (
        named := re.search(r"ended in entry (\d+)", "".join(each.tail(1000) for each in cluster.nodes.values()))
    ):
        kill_all(cluster)
        cluster.start()
        await eventually(has_lost_its_majority)
    kill_all(cluster)
    return named[1]


async def totals(cluster, *node_ids):
    async def total(node):
        async with Client([node.listen], discover=False, timeout=40) as client:
            return await client.call_query("read", {})

    async def are_listening():
        return (await cluster.statuses()).keys() >= set(node_ids)

    await eventually(are_listening)
    return await asyncio.gather(*(total(cluster.nodes[each]) for each in node_ids))


async def test_a_skip_waits_is_withdrawn_and_takes_effect_once_a_member_is_declared_lost(python_0_1_14, tmp_path):
    with started(tmp_path, NEW, NEW, NEW) as cluster:
        n1, n2, n3 = cluster.nodes.values()
        index = await crash(cluster)
        for node in (n1, n2):
            assert "takes effect once confirmed by" in storage(node, "skip", index)[1]
        assert "store format 3" in storage(n1, "info", python=python_0_1_14)[1]
        cluster.start("n1", "n2")
        await logs(n1, "waits for n3 (does not answer)")
        await n1.stop()
        await n2.stop()

        assert "confirmed the request of n2" in storage(n1, "skip", index, "--withdraw")[1]
        assert storage(n2, "skip", index, "--withdraw")[0] == 0
        cluster.start("n2")
        await eventually(cluster.statuses)  # so that n1 can ask it before an election commits the entry
        cluster.start("n1")

        async def has_learned_of_the_withdrawal():
            if n2.exit_code is not None:  # nothing holds the entry back on n2, so it may crash before n1 has asked it
                cluster.kill("n2")
                cluster.start("n2")
            return "n2 has withdrawn it" in n1.tail(1000)

        await eventually(has_learned_of_the_withdrawal)
        kill_all(cluster)

        assert storage(n1, "skip", index, "--lost", "n3")[0] == 0
        assert storage(n2, "skip", index)[0] == 0
        cluster.start("n1", "n2")
        assert await totals(cluster, "n1", "n2") == [1, 1]
        await n1.stop()
        code, text = storage(n1, "skip", index, "--withdraw")
        assert (code, "has taken effect" in text) == (8, True)
        assert storage(n1, "info", python=python_0_1_14)[0] == 0

        assert storage(n3, "skip", index)[0] == 0
        cluster.start("n1", "n3")
        assert await totals(cluster, "n1", "n2", "n3") == [1, 1, 1]
        assert not (await cluster.agreed()).diverged


@pytest.mark.parametrize("skipped_by", ["older", "newer"])
async def test_a_skip_in_a_mixed_cluster(python_0_1_14, tmp_path, skipped_by):
    old = Release(python_0_1_14, MACHINE)
    with started(tmp_path, old, old, old) as cluster:
        n1, n2, n3 = cluster.nodes.values()
        index = await crash(cluster)
        n1.python = n2.python = TODAY
        for node in (n1, n2, n3) if skipped_by == "older" else (n1, n2):
            assert storage(node, "skip", index)[0] == 0
        cluster.start("n1", "n2")
        await logs(n1, "waits for n3")
        if skipped_by == "newer":
            assert storage(n3, "skip", index, python=TODAY)[0] == 0
        start(cluster, "n3", old if skipped_by == "older" else NEW)
        assert await totals(cluster, "n1", "n2", "n3") == [1, 1, 1]
        assert not (await cluster.agreed()).diverged
