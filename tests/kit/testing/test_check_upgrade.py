"""``check_upgrade`` reports what prevents two releases from running in one cluster."""

import pytest
from shop import Refund, Release1, Release2, Sell, SellTwice, Undeclared

from raftkit_core.testing import check_upgrade

COMMANDS = [Sell("a", 1), Sell("b", 2), Sell("a", 3)]


class Hasty(Release2):
    """Changes its behaviour without checking the cluster's level."""

    name = "shop/1"

    def apply(self, command: SellTwice | Refund) -> int:
        if isinstance(command, SellTwice):
            command = SellTwice(command.item, command.count * 2, command.times)
        return super().apply(command)


def test_a_declared_upgrade_passes() -> None:
    check_upgrade(Release1, Release2, COMMANDS)


def test_the_error_for_an_undeclared_change_shows_the_declaration_to_add() -> None:
    with pytest.raises(AssertionError, match=r"times is new; say so in the newer code: new_in = \{2"):
        check_upgrade(Release1, Undeclared, COMMANDS)


def test_the_error_for_changed_behaviour_at_the_old_level_names_the_command() -> None:
    with pytest.raises(AssertionError, match=r"Sell\(item='a', count=1\) gives 1, and 2 with the newer code"):
        check_upgrade(Release1, Hasty, COMMANDS)


def test_a_state_that_older_code_cannot_restore_is_named() -> None:
    class Forgetful(Release2):
        name = "shop/1"

        def set_state(self, state: dict[str, int]) -> None:
            self.sold = {}

    with pytest.raises(AssertionError, match="the newer code restores another state"):
        check_upgrade(Release1, Forgetful, COMMANDS)
