"""A ledger that books each order exactly once.

``book`` acknowledges the job and changes the balances in one command, so all of that
happens or none of it. The entries are in a deque, because they grow.
"""

from collections import Counter, deque
from dataclasses import dataclass
from itertools import islice

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import Delivery, WorkQueue
from raftkit_core.testing import rehearse


@dataclass
class Transfer:
    source: str
    target: str
    cents: int


class Ledger(Replicated, name="ledger/1"):
    orders: WorkQueue[Transfer]
    entries: deque[Transfer]
    balances: Counter[str]

    @command
    def book(self, order: Delivery[Transfer]) -> None:
        if self.orders.ack(order.receipt).result():
            self.entries.append(order.item)
            self.balances[order.item.source] -= order.item.cents
            self.balances[order.item.target] += order.item.cents

    @query
    def latest(self, count: int) -> list[Transfer]:
        return list(islice(reversed(self.entries), count))


def test_an_order_is_booked_once() -> None:
    ledger = rehearse(Ledger)
    ledger.orders.put(Transfer("ann", "bob", 500)).result()
    order = ledger.orders.take().result()
    ledger.book(order).result()
    ledger.book(order).result()
    assert ledger.latest(10).result() == [Transfer("ann", "bob", 500)]
