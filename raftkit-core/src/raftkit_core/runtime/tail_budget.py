"""The groups of a process share one budget for the ends of their logs that they keep in memory.

Each group reports its size at each tick, and trims only its own tail. So groups may run in different threads.
"""

BUDGET_BYTES = 16 * 1024 * 1024
"""As much as one group keeps if it is alone. The groups may exceed it by a quarter, so that they trim much at once."""

_sizes: dict[tuple[str, str], int] = {}


class TailShare:
    def __init__(self, cluster: str, group: str) -> None:
        self._key = cluster, group

    def excess_bytes(self, size_bytes: int) -> int:
        """How much a tail of this size should drop. Small tails keep all, and the others share the rest equally."""
        _sizes[self._key] = size_bytes
        sizes = _sizes.copy().values() if size_bytes * len(_sizes) > BUDGET_BYTES else ()
        if len(sizes) < 2 or sum(sizes) <= BUDGET_BYTES + BUDGET_BYTES // 4:
            return 0
        left_bytes = BUDGET_BYTES
        sharing = len(sizes)
        for each in sorted(sizes):
            if each * sharing > left_bytes:
                break
            left_bytes -= each
            sharing -= 1
        return max(size_bytes - left_bytes // sharing, 0)

    def close(self) -> None:
        _sizes.pop(self._key, None)
