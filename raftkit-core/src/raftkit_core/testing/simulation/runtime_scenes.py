"""Hand-picked fault sequences ("scenes") for a simulated cluster of whole nodes.

They combine faults that would rarely coincide by chance.
"""

from collections.abc import Callable
from random import Random

from raftkit_core.testing.simulation.script import LEADER, RuntimeAction, RuntimeActionKind, Stage

CLIENTS = 8
"""Number of additional clients that write to the leader during the hand-picked fault sequences."""


class RuntimeStage(Stage[RuntimeAction]):
    """Collects the actions of fault sequences. Has a helper that adds client writes, each with a unique value."""

    def __init__(self, draw: Random, ids: list[str]) -> None:
        super().__init__(draw, ids)
        self._values = 0

    def do(self, at: float, kind: RuntimeActionKind, node: str = "", *, for_s: float = 0.0) -> None:
        pick = self.draw.randrange(1 << 30)
        self.actions.append(RuntimeAction(round(self.begin + at, 3), kind, node, round(for_s, 3), pick))

    def puts(self, times: int, begin: float, end: float) -> None:
        """Add ``times`` writes between ``begin`` and ``end``, sent to nodes that believe they lead."""
        for _ in range(times):
            self.request(self.draw.uniform(begin, end), "put")

    def request(self, at: float, kind: RuntimeActionKind) -> None:
        """Add a client's operation, sent to a node that believes it leads."""
        self._values += 1
        self.actions.append(
            RuntimeAction(
                round(self.begin + at, 3),
                kind,
                LEADER,
                pick=self.draw.randrange(1 << 30),
                client=f"s{self._values % CLIENTS}",
                key=f"k{self.draw.randint(1, 4)}",
                value=f"s{self._values}",
            )
        )


def staged(draw: Random, ids: list[str], seconds: float) -> list[RuntimeAction]:
    """Return actions for ``seconds``, made of hand-picked fault sequences of one to three kinds."""
    stage = RuntimeStage(draw, ids)
    kinds = draw.sample(SCENES, draw.choice((1, 2, 2, 3)))
    stage.begin = draw.uniform(0.3, 0.8)
    return stage.play(kinds, seconds, pauses=(0.3, 0.8, 1.5))


# --- scenes: each returns its duration --------------------------------------------------------------------------------


def _deposed(stage: RuntimeStage) -> float:
    """A leader is cut off from the majority while clients wait for writes that the majority lacks.

    The majority elects a new leader and continues.
    """
    draw = stage.draw
    lasts = draw.uniform(0.9, 1.9)
    deaf = draw.choice((0.0, 0.0, 0.1, 0.25))
    if deaf:
        # The leader's messages arrive, but the responses to it are lost.
        stage.do(0.0, "deafen", LEADER, for_s=deaf + 0.02)
        stage.puts(2, 0.0, deaf)
    stage.do(deaf, "depose", LEADER, for_s=lasts)
    stage.puts(draw.randint(2, CLIENTS - 2), deaf + 0.005, deaf + 0.4)
    if stage.chance(0.3):
        stage.do(deaf + draw.uniform(0.0, 0.3), "swap")
    if stage.chance(0.4):
        stage.do(deaf + 0.4, "ambush_winner", for_s=1.5)
    stage.puts(draw.randint(1, 8), deaf + 0.8, deaf + lasts + 0.3)
    if stage.chance(0.5):
        stage.purge(deaf + draw.uniform(1.0, lasts))
        if stage.chance(0.5):
            stage.do(deaf + 1.0, "ambush_install", for_s=2.0)
    return deaf + lasts + 0.3


def _left_behind(stage: RuntimeStage) -> float:
    """A voter is away while the leader purges its log. It returns, and may crash while it installs a snapshot."""
    draw = stage.draw
    behind = draw.choice(stage.ids)
    lasts = draw.uniform(0.8, 2.0)
    stage.do(0.0, draw.choice(("crash", "power_loss", "isolate", "pause")), behind, for_s=lasts)
    stage.puts(draw.randint(5, 16), 0.05, lasts)
    stage.purge(lasts * draw.uniform(0.5, 0.9))
    if stage.chance(0.6):
        stage.do(lasts - 0.1, "ambush_install", for_s=2.0)
    else:
        stage.do(lasts + draw.uniform(0.0, 0.4), "power_loss", behind, for_s=0.2)
    return lasts + draw.uniform(0.3, 1.0)


def _slow_side(stage: RuntimeStage) -> float:
    """The disk of a voter hangs during a change of leader, so the voter hears from both leaders in the meantime."""
    draw = stage.draw
    victim = draw.choice(stage.ids)
    lasts = draw.uniform(0.9, 1.4)
    stage.do(0.0, "hang_disk", victim, for_s=lasts + draw.uniform(0.1, 0.8))
    stage.puts(2, 0.0, 0.1)
    stage.do(0.05, "depose", LEADER, for_s=lasts)
    stage.puts(draw.randint(2, 6), 0.06, 0.4)
    stage.puts(draw.randint(1, 4), 0.8, lasts + 0.6)
    return lasts + 0.8


def machine_hangs(stage: RuntimeStage, *, has_leases: bool) -> float:
    """The leader's state machine hangs on a write, while a client keeps a lease or its session alive."""
    lasts = stage.draw.uniform(1.0, 3.0)
    stage.request(0.0, "renew_lease" if has_leases else "put_once")
    stage.do(0.4, "hang_machine", LEADER, for_s=lasts)
    stage.request(0.41, "change_keys" if has_leases else "put_once")
    return 0.4 + lasts


def deposed_after_quiet(stage: RuntimeStage) -> None:
    """The leader is cut off just before a quiet period ends, so the first writes after it enter only a minority's logs.

    Those entries are discarded. The deposed node then leads again.
    """
    lasts = stage.draw.uniform(1.5, 2.5)
    stage.do(-0.01, "depose", LEADER, for_s=lasts)
    stage.do(lasts + stage.draw.uniform(0.0, 0.6), "reinstate", LEADER, for_s=3.0)


SCENES: tuple[Callable[[RuntimeStage], float], ...] = (_deposed, _deposed, _left_behind, _slow_side)
