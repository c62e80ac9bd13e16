"""A trace of loading plugins, for ``RAFTKIT_TRACE_PLUGINS=1`` and ``raftkit plugins trace``."""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec

TRACE_VARIABLE = "RAFTKIT_TRACE_PLUGINS"


class TraceStep(msgspec.Struct):
    """An import or a hook call, with what it returned or registered, or the error it raised."""

    plugin: str
    step: str
    seconds: float = 0.0
    result: str = ""
    error: str | None = None

    def gave(self, registry: Any, results: Sequence[Any]) -> None:
        """Set ``result`` to what a hook registered, or returned."""
        added = [f"{known.kind}:{known.scheme}" for known in getattr(registry, "registrations", ())]
        self.result = ", ".join(added) if registry is not None else ", ".join(map(repr, results))

    def __str__(self) -> str:
        told = f"raised {self.error}" if self.error is not None else self.result or "-"
        return f"{self.plugin}: {self.step} -> {told} ({self.seconds * 1000:.1f} ms)"


class Trace:
    """Reports each import and hook call of a plugin, after it has ended, to the callback ``told``. Without a callback,
    the trace does nothing."""

    def __init__(self, told: Callable[[TraceStep], None] | None = None) -> None:
        self._told = told

    @contextmanager
    def step(self, plugin: str, step: str) -> Iterator[TraceStep]:
        """Time one import or hook call, and report it. Exceptions are recorded and raised again."""
        made = TraceStep(plugin, step)
        began = time.perf_counter()
        try:
            yield made
        except BaseException as error:
            made.error = f"{type(error).__name__}: {error}"
            raise
        finally:
            if self._told is not None:
                made.seconds = time.perf_counter() - began
                self._told(made)


def trace_to_stderr(step: TraceStep) -> None:
    """Print ``step``."""
    print(f"raftkit plugins: {step}", file=sys.stderr)
