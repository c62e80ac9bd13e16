"""Who may follow and correct the data of a class."""

from contextlib import aclosing

import pytest
from guarded_nodes import Counters, Tokens, guarded_node

from raftkit_core.admin.tokens import new_token, revoke_token
from raftkit_core.errors import AccessDenied
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.replicated.running.codec import Correction
from raftkit_core.types.data import CorrectState

pytestmark = pytest.mark.slow


async def test_an_ordinary_write_cannot_carry_a_correction(tmp_path):
    async with guarded_node(Tokens(tmp_path), state_machine=Counters) as node:
        correction = Correction(
            CorrectState(["count"], "7", (await NodeAccess(node.raft).data.get(["count"], 30)).check)
        )
        assert (await node.ask("write", "POST", "/v1/write", correction)).status == 400
        for is_direct in True, False:
            body = node.raft.machine.codec.encode_command(correction)
            assert (await node.frame("write", "write", body, is_direct=is_direct)).status == 400
        async with node.client("admin") as client:
            await client.state_correct(correction.request)  # its check still holds
            assert (await client.state_get(["count"])).json == "7"


async def test_a_feed_outlasts_a_reload_of_the_tokens_but_not_its_own_token(tmp_path):
    tokens = Tokens(tmp_path)
    async with guarded_node(tokens, state_machine=Counters) as node, node.client("backup") as client:
        *_, last = [each async for each in client.export()]
        async with aclosing(client.changes(after=last.cursor)) as feed:
            for count in 1, 2:
                await Counters(node.raft).mine_add()
                assert (await anext(feed)).changes[0].value == count
                new_token(tokens.path, f"more{count}", "read")
                node.access.refresh()
            revoke_token(tokens.path, "backup")
            node.access.refresh()
            await Counters(node.raft).mine_add()
            with pytest.raises(AccessDenied):
                await anext(feed)
