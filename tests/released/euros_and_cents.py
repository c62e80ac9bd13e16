"""A shop in two releases, whose prices mean something else in each. The newest release of raftkit imports this too."""

from raftkit_core import Replicated, command, migration, query


class Euros(Replicated, name="shop/1"):
    prices: dict[str, int]

    @command
    def set_price(self, item: str, price: int) -> None:
        self.prices[item] = price

    @query
    def price(self, item: str) -> int | None:
        return self.prices.get(item)

    @query
    def all_prices(self) -> dict[str, int]:
        return self.prices


class Cents(Euros):
    @migration(1, each="prices")
    def to_cents(self, item: str) -> None:
        self.prices[item] *= 100
