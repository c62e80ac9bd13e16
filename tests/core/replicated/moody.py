"""A replicated class whose commands can be made to diverge, fail or crash on chosen nodes."""

import errno
import os
from datetime import datetime
from decimal import Decimal
from typing import Any, ClassVar

from raftkit_core import Replicated, command, query
from raftkit_core.replicated.machine import machine_type


class Account(Replicated, name="account/1", run_on="all"):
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
    """Return a subclass of ``Account`` with other constants. Subclasses with different names get different code
    hashes."""
    return type(name, (Account,), attributes)


def machines(*kinds):
    """Return a machine factory. Nodes get the classes ``kinds`` in the order in which they start; later ones get
    ``Account``."""
    rest = iter(kinds)
    return lambda: machine_type(next(rest, Account))()
