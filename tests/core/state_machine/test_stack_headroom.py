"""A call that is repeated with a larger stack may run an application's validators, so it holds no lock."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from raftkit_core.state_machine.nesting import with_stack_headroom


def test_two_deep_calls_run_together_and_the_last_restores_the_limit():
    usual = sys.getrecursionlimit()
    both = threading.Barrier(2, timeout=20)

    def deep(errors):
        if errors:
            raise errors.pop()
        both.wait()
        return sys.getrecursionlimit()

    with ThreadPoolExecutor(2) as pool:
        limits = list(pool.map(with_stack_headroom, [deep, deep], [[RecursionError], [RecursionError]]))
    assert limits == [100_000, 100_000]
    assert sys.getrecursionlimit() == usual
