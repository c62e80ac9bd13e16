"""What must hold under an overload."""

from collections import Counter

from raftkit_core.errors import Overloaded, Unreachable
from suites.client_simulation.overload.bottlenecks import CAPACITY

JUDGED_SECONDS = 20
"""This last part of the load counts as the steady state."""


def violations(result):
    """Return a description of each violated rule, by its name."""
    end = result.pattern.seconds
    steady = [call for call in result.calls if end - JUDGED_SECONDS <= call.ended < end]
    share = sum(call.error is None for call in steady) / (CAPACITY * JUDGED_SECONDS)
    errors = [call.error for call in steady if call.error is not None]
    others = [error for error in errors if not isinstance(error, Overloaded)]
    unreachable = [call for call in result.calls if isinstance(call.error, Unreachable)]
    wrong = [call for call in result.calls if result.applied is not None and not _is_true(call, result.applied)]
    copies = sum(max(result.arrivals[call.key] - 1, 0) for call in steady)
    rules = {
        "load_is_too_high": (errors or result.applied is None, "no write has failed"),
        "capacity_is_used": (share >= 0.9, f"{share:.0%}"),
        "refusals_are_definite": (
            len(others) <= 0.02 * len(errors),
            f"{dict(Counter(type(error).__name__ for error in errors))}, such as {others[:1]}",
        ),
        "load_is_not_multiplied": (copies <= 0.1 * len(steady), f"{copies} copies of {len(steady)} writes"),
        "nodes_count_as_reachable": (not unreachable, f"{len(unreachable)} calls, such as {unreachable[:1]}"),
        "outcomes_are_true": (not wrong, wrong[:1]),
        "leader_stays": (result.elections == (result.pattern.transfer_at is not None), result.elections),
        "service_recovers": (result.recovery_seconds <= 10, f"after {result.recovery_seconds:.0f} s"),
        "nothing_else_fails": (not result.failures, result.failures[:1]),
    }
    return {name: str(text) for name, (holds, text) in rules.items() if not holds}


def _is_true(call, applied):
    if call.error is None:
        return applied[call.key] == 1
    return applied[call.key] <= (call.error.outcome != "not_applied")
