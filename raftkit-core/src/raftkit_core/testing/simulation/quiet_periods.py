"""Inserts quiet periods, in which clients request nothing for seconds or minutes, into the actions of a scenario.

Only some seeds have them, because the nodes still exchange heartbeats: a quiet minute costs about as much real time as
ten busy seconds. They are drawn from a random stream of their own, so the other seeds do not depend on them.

The periods come on top of the scenario's length. Faults may strike within them, and the first writes after one often
reach only a leader that has just been cut off.
"""

from collections.abc import Collection
from random import Random
from typing import NamedTuple

import msgspec

from raftkit_core.testing.simulation.script import EngineAction, RuntimeAction

LONG_SECONDS = (65.0, 130.0)
"""Range of the one long period of a seed. It exceeds the minute for which a leader waits before it raises a level."""
SHORT_SECONDS = (4.0, 15.0)
"""Range of the other periods. They are longer than the timers and leases of simulated clients."""


class QuietPeriod(NamedTuple):
    begin_s: float
    end_s: float


def has_quiet_periods(seed: int) -> bool:
    """True for two of every 13 seeds. 13 is coprime to the length of every rotation of profiles."""
    return seed % 13 in (8, 12)


def with_quiet_periods[A: (EngineAction, RuntimeAction)](
    seed: int, actions: list[A], seconds: float, requests: Collection[str]
) -> tuple[list[A], float, list[QuietPeriod]]:
    """Postpone ``actions``, which fill ``seconds``, to make room for the quiet periods of ``seed``.

    ``requests`` are the kinds of actions that clients do. The faults of the next seconds may instead be spread over the
    period. Returns the actions in order, the scenario's new length, and the periods.
    """
    if not has_quiet_periods(seed):
        return actions, seconds, []
    draw: Random = Random(f"quiet periods {seed}")
    lengths = [draw.uniform(*LONG_SECONDS), *(draw.uniform(*SHORT_SECONDS) for _ in range(draw.randint(0, 2)))]
    draw.shuffle(lengths)
    # The last quarter has none, so that there is time for its consequences. The first may come before any fault.
    moments = sorted(max(draw.uniform(-0.15, 0.75), 0.0) * seconds for _ in lengths)
    periods = []
    added_s = 0.0
    for moment, length in zip(moments, lengths, strict=True):
        begin_s = moment + added_s
        spread_s = draw.choice((0.0, 0.0, 1.0, 2.0))
        moved = []
        for action in actions:
            after_s = action.at_s - begin_s
            is_spread = after_s < spread_s and action.kind not in requests
            delay_s = 0.0 if after_s < 0 else length * after_s / spread_s if is_spread else length
            moved.append(msgspec.structs.replace(action, at_s=round(action.at_s + delay_s, 3)))
        actions = moved
        added_s = added_s + length
        periods.append(QuietPeriod(round(begin_s, 3), round(begin_s + length, 3)))
    return sorted(actions, key=lambda action: action.at_s), round(seconds + added_s, 3), periods
