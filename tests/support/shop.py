"""An application in several releases, for tests of upgrades."""

from typing import ClassVar

import msgspec

from raftkit_core.state_machine.simple import SimpleStateMachine


class Sell(msgspec.Struct, frozen=True, tag="sell"):
    item: str
    count: int


class Release1(SimpleStateMachine):
    name = "shop/1"
    command_type = Sell
    result_type = int
    state_type = dict[str, int]

    def __init__(self) -> None:
        self.sold: dict[str, int] = {}

    def apply(self, command: Sell) -> int:
        self.sold[command.item] = self.sold.get(command.item, 0) + command.count
        return self.sold[command.item]

    def get_state(self) -> dict[str, int]:
        return self.sold

    def set_state(self, state: dict[str, int]) -> None:
        self.sold = state


class SellTwice(msgspec.Struct, frozen=True, tag="sell"):
    """``Sell``, with a new field."""

    item: str
    count: int
    times: int = 1


class Refund(msgspec.Struct, frozen=True, tag="refund"):
    item: str


class Undeclared(Release1):
    """Release 2, without a declared feature version."""

    name = "shop/1"
    command_type = SellTwice | Refund

    def apply(self, command: SellTwice | Refund) -> int:
        if isinstance(command, Refund):
            self.sold[command.item] = 0
            return 0
        return super().apply(Sell(command.item, command.count * command.times))


class Release2(Undeclared):
    """From level 2 on, what is sold is counted in pairs."""

    name = "shop/1"
    new_in: ClassVar = {2: [Refund, (SellTwice, "times")]}

    def apply(self, command: SellTwice | Refund) -> int:
        if isinstance(command, SellTwice) and self.cluster_level >= 2:
            command = SellTwice(command.item, command.count * 2, command.times)
        return super().apply(command)


class Release3(Release2):
    """Has no branch for level 1 any more."""

    name = "shop/1"
    oldest_level = 2
