"""A many-to-many relation: a record for each pair, and an index for each direction."""

from dataclasses import dataclass, field

from raftkit_core import Replicated, command, index, query
from raftkit_core.testing import rehearse


@dataclass
class Follow:
    fan: str
    star: str


class Network(Replicated, name="network/1"):
    follows: dict[tuple[str, str], Follow] = field(default_factory=dict)

    by_fan = index(follows, lambda f: f.fan)
    by_star = index(follows, lambda f: f.star)

    @command
    def follow(self, fan: str, star: str) -> None:
        self.follows[fan, star] = Follow(fan, star)

    @query
    def stars_of(self, fan: str) -> list[str]:
        return [each.star for each in self.by_fan.of(fan)]

    @query
    def fans_of(self, star: str) -> list[str]:
        return [each.fan for each in self.by_star.of(star)]


def test_both_directions() -> None:
    network = rehearse(Network)
    for fan, star in ("bob", "cy"), ("ann", "cy"), ("ann", "bob"):
        network.follow(fan, star).result()
    assert network.stars_of("ann").result() == ["bob", "cy"]
    assert network.fans_of("cy").result() == ["ann", "bob"]
