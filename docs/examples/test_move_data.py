"""Changes a stored type without downtime: prices in euros become prices in cents.

Deploy ``After``, call ``move_prices()`` once, and wait until ``left_to_move()`` is 0.
"""

from itertools import islice

from raftkit_core import Replicated, command, query
from raftkit_core.testing import check_upgrade


class Before(Replicated, name="shop/1"):
    euros: dict[str, float]

    @command
    def set_price(self, item: str, cents: int) -> None:
        self.euros[item] = cents / 100

    @query
    def price(self, item: str) -> int:
        return round(self.euros[item] * 100)


class After(Replicated, name="shop/1"):
    euros: dict[str, float]  # empty once move_prices() has finished
    cents: dict[str, int]

    @command
    def set_price(self, item: str, cents: int) -> None:
        self.euros.pop(item, None)
        self.cents[item] = cents

    @query
    def price(self, item: str) -> int:
        return self.cents[item] if item in self.cents else round(self.euros[item] * 100)

    @command
    def move_prices(self) -> None:
        for item in list(islice(self.euros, 1000)):
            self.cents[item] = round(self.euros.pop(item) * 100)
        if self.euros:
            self.after(ms=10, key="move").move_prices()

    @query
    def left_to_move(self) -> int:
        return len(self.euros)


def test_the_new_release_can_follow_the_old_one() -> None:
    check_upgrade(Before, After, lambda shop: shop.set_price("bolt", 250).result())
