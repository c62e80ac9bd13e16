"""A method fails if it never reads the None that an inner call has returned."""

from typing import Any

import pytest

from raftkit_core import Part, Replicated, command, query
from raftkit_core.recipes import ExpiringDict
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster


class Users(Part):
    ids: dict[str, int] = {"ann": 1}  # noqa: RUF012

    @query
    def find(self, user: str) -> int | None:
        return self.ids.get(user)

    @query
    def anything(self, user: str) -> Any:
        return self.ids.get(user)

    @query
    def require(self, user: str) -> None:
        self.ids[user]

    @command
    def remove(self, user: str) -> int | None:
        return self.ids.pop(user, None)


class Site(Replicated):
    users: Users
    visitors: list[str]

    @command
    def enter(self, user: str, look_up: str = "find") -> bool:
        if getattr(self.users, look_up)(user) is None:
            return False
        self.users.find("nobody").result()
        self.visitors.append(user)
        return True

    @query
    def is_known(self, user: str) -> bool:
        return self.users.find(user) is not None

    @command
    def use_rightly(self) -> list[str]:
        found = [self.users.find(user) for user in ("eve", "joe", "sue")]
        self.users.require("ann")
        self.users.remove("eve")
        return self.visitors if not found[0] and found[1] == None and found[2].result() is None else ["?"]  # noqa: E711


@pytest.mark.virtual_time
async def test_a_method_fails_if_it_never_reads_the_none_of_a_query():
    async with memory_cluster(1, machine=Site) as cluster:
        site = Site(await cluster.leader())
        for call in site.enter("eve"), site.enter("eve", "anything"), site.is_known("eve"):
            with pytest.raises(TypeError, match=r"users\.\w+\(\) has returned None.*add \.result\(\)"):
                await call
        assert await site.enter("ann")
        assert await site.use_rightly() == ["ann"]


@pytest.mark.virtual_time
async def test_a_command_that_every_node_runs_keeps_its_outcome():
    class Everywhere(Site, run_on="all"):
        pass

    async with memory_cluster(1, machine=Everywhere) as cluster:
        assert await Everywhere(await cluster.leader()).enter("eve")


class Vouchers(Replicated, name="vouchers/1"):
    codes: ExpiringDict[str, int]

    @command
    def redeem(self, code: str) -> bool:
        return self.codes.pop(code) is not None

    @command
    def forget(self, code: str) -> None:
        self.codes.pop(code)
        _ = self.codes.pop(code)
        self.codes.pop(code) if code else self.codes.pop("")
        self._drop(code)

    def _drop(self, code):
        return self.codes.pop(code)


def test_the_none_of_an_inner_command_must_be_read_unless_it_is_a_statement():
    shop = rehearse(Vouchers)
    shop.forget("guessed")
    with pytest.raises(TypeError, match=r"pop\(\) has returned None"):
        shop.redeem("guessed")
