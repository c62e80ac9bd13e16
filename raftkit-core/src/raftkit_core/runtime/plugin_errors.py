"""Reports the errors of plugin methods without which a node can go on, such as a state machine's ``digest``.

Each turns a check or a limit off, so none may pass in silence. The first error of a kind is logged with its traceback,
and the node's status lists the method while it fails.
"""

import logging
from collections.abc import Callable
from math import inf

log = logging.getLogger("raftkit.runtime")

SHOWN_SECONDS = 60.0
"""How long the status lists a method that may not be called again."""


class PluginErrors:
    def __init__(self, node_id: str, now: Callable[[], float]) -> None:
        self._node_id = node_id
        self._now = now
        self._failing: dict[str, tuple[str, float]] = {}
        """For each method, a sentence and the time until which it is shown."""
        self._logged: set[tuple[str, type]] = set()

    def failed(
        self, plugin: object, method: str, error: BaseException, effect: str, *, is_polled: bool = False
    ) -> None:
        """Report ``error`` and its ``effect``. A method that ``is_polled`` is listed until :meth:`succeeded`. The
        status does not quote the error, whose text may contain data."""
        name = _name(plugin, method)
        sentence = f"{name} raises {type(error).__name__}, so {effect}"
        self._failing[name] = sentence, inf if is_polled else self._now() + SHOWN_SECONDS
        if (name, type(error)) not in self._logged:
            self._logged.add((name, type(error)))
            log.warning("node %s: %s: %s", self._node_id, sentence, error, exc_info=error)

    def succeeded(self, plugin: object, method: str) -> None:
        if self._failing:
            self._failing.pop(_name(plugin, method), None)

    @property
    def current(self) -> list[str]:
        return [sentence for sentence, until in self._failing.values() if self._now() < until]


def _name(plugin: object, method: str) -> str:
    return f"{type(plugin).__name__}.{method}".removesuffix(".")
