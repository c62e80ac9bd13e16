"""A class whose commands do on chosen nodes what tests need: differ, fail, or crash."""

import errno
import os
from datetime import datetime
from decimal import Decimal
from typing import Any, ClassVar

from raftkit_core import Replicated, command, query
from raftkit_core.replicated.machine import machine_type


class Account(Replicated, name="account/1"):
    balance: int = 100
    rate: Decimal = Decimal(1)
    limit: ClassVar[int] = 50
    fee: ClassVar[int] = int(os.environ.get("ACCOUNT_FEE", "0"))
    has_disk: ClassVar[bool] = False

    @command
    def pay(self, amount: int) -> int:
        if amount > self.limit:
            raise ValueError("above the limit")
        self.balance -= amount + self.fee
        return self.balance

    @command
    def archive(self) -> None:
        self.balance += 1
        if not self.has_disk:
            raise OSError(errno.EIO, "no disk")

    @command
    def crash(self, hard: bool) -> None:
        if hard:
            os._exit(70)
        raise MemoryError

    @query
    def left(self) -> int:
        return self.balance

    @query
    def clock(self) -> tuple[int, int]:
        return self.log_index, self.time_ms

    @command
    def as_command(self, at: datetime, anything: Any, limit: float) -> str:
        return repr((at, anything, limit))

    @query
    def as_query(self, at: datetime, anything: Any, limit: float) -> str:
        return repr((at, anything, limit))


def variant(name="Variant", **attributes):
    """``Account`` with other constants. Classes of different names count as different code."""
    return type(name, (Account,), attributes)


def machines(*kinds):
    """Makes the machines of nodes in the order they start; then that of ``Account``."""
    rest = iter(kinds)
    return lambda: machine_type(next(rest, Account))()
