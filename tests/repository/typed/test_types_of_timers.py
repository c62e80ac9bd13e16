"""mypy checks the arguments of a scheduled call, and the condition and result of a wait.

A line with ``type: ignore`` is one that a type checker must refuse: mypy reports an ignore that is not needed.
"""

from __future__ import annotations

from typing import assert_type

from raftkit_core import Replicated, command, query
from raftkit_core.testing import advance, rehearse


class Tokens(Replicated):
    users: dict[int, str]

    @command
    def issue(self, user: str, seconds: float) -> int:
        token = self.new_id()
        assert_type(token, int)
        self.users[token] = user
        self.after(seconds=seconds, key=token).revoke(token)
        assert_type(self.timer_due_ms(token), int | None)
        return token

    @command
    def revoke(self, token: int) -> None:
        assert_type(self.cancel_timer(token), bool)
        del self.users[token]

    @query
    def user(self, token: int) -> str | None:
        return self.users.get(token)

    def wrong(self) -> None:
        self.after(seconds=1).revoke("token")  # type: ignore[arg-type]
        self.after(seconds=1).revoke()  # type: ignore[call-arg]
        self.after(seconds=1).revok(1)  # type: ignore[attr-defined]
        self.after(1).revoke(1)  # type: ignore[arg-type]
        self.after(ms=1, key=[1]).revoke(1)  # type: ignore[arg-type]


async def wait(tokens: Tokens) -> None:
    assert_type(await tokens.user(1).until(timeout=5), str | None)
    await tokens.user(1).until(lambda user: user.isupper())  # type: ignore[union-attr]
    tokens.revoke(1).until()  # type: ignore[attr-defined]


def test_a_typed_timer_fires() -> None:
    tokens = rehearse(Tokens)
    token = tokens.issue("ann", 60).result()
    advance(tokens, seconds=59)
    assert tokens.user(token).result() == "ann"
    user = tokens.user(token).until(lambda user: user is None, timeout=1).result()
    assert_type(user, str | None)
