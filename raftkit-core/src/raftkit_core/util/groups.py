"""Names the group in log records and in advice, for programs that run several. ``default`` is never named."""

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from raftkit_core.types.ids import DEFAULT_GROUP
from raftkit_core.util.shell_words import shell_word

current_group = ContextVar("raftkit_group", default=DEFAULT_GROUP)
"""The group for which the running code works. Tasks and callbacks inherit it."""

_COMMAND = re.compile(
    r"\braftkit (?=(-e|autopilot|call|check|cluster|health|kv|leader|lease|lock|member|node run|node rejoin|recover"
    r"|session|snapshot|state|status|storage)\b(?![^;]*--group))"
)


@contextmanager
def in_group(group: str) -> Iterator[None]:
    """Set :data:`current_group` for the block, and for the tasks that it starts."""
    token = current_group.set(group)
    try:
        yield
    finally:
        current_group.reset(token)


def advice_for(group: str, text: str) -> str:
    """Add ``--group`` to the commands in ``text``, so that whoever copies one does not change another group."""
    if group == DEFAULT_GROUP:
        return text
    return _COMMAND.sub(lambda _: f"raftkit --group {shell_word(group)} ", text)


def name_groups_in(*loggers: str) -> None:
    """Make the loggers with these names begin each message with the current group."""
    for name in loggers:
        logging.getLogger(name).addFilter(_name_group)


def _name_group(record: logging.LogRecord) -> bool:
    if (group := current_group.get()) != DEFAULT_GROUP:
        record.msg = f"group {group}: {advice_for(group, record.getMessage())}"
        record.args = ()
    return True


name_groups_in("raftkit", "raftkit.audit", "raftkit.autopilot", "raftkit.instrument", "raftkit.runtime")
name_groups_in("raftkit.storage", "raftkit.redis", "raftkit_core.network.calls", "raftkit_core.network.serving")

__all__ = ["current_group", "in_group"]
