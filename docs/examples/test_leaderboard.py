"""A leaderboard.

A negated number sorts from high to low, while the next value still ascends. A rank is
the count of a range.
"""

from dataclasses import dataclass, field

from raftkit_core import Replicated, command, index, query
from raftkit_core.testing import rehearse


@dataclass
class Player:
    score: int
    reached_ms: int


class Game(Replicated, name="game/1"):
    players: dict[str, Player] = field(default_factory=dict)

    best = index(players, lambda p: (-p.score, p.reached_ms))

    @command
    def set_score(self, name: str, score: int) -> None:
        self.players[name] = Player(score, self.time_ms)

    @query
    def top_ten(self) -> list[str]:
        found, _ = self.best.page(10)
        return list(found.keys())

    @query
    def rank(self, name: str) -> int:
        return 1 + len(self.best.range(below=-self.players[name].score))


def test_equal_scores_share_a_rank() -> None:
    game = rehearse(Game)
    for name, score in ("cy", 70), ("bob", 90), ("ann", 70):
        game.set_score(name, score).result()
    assert game.top_ten().result() == ["bob", "cy", "ann"]
    assert [game.rank(name).result() for name in ("bob", "cy", "ann")] == [1, 2, 2]
