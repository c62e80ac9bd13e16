"""Marks the methods whose calls ``raftkit_core.tracing`` shows as spans. They are wrapped only while tracing is on, so
they cost nothing otherwise."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

CALLS = frozenset(
    """
    write write_many client_write client_write_many execute read query ensure_linearizable
    kv_put kv_delete kv_cas kv_transaction kv_delete_range kv_if kv_increment kv_get kv_get_many kv_list kv_range
    lease_grant lease_revoke lease_status lease_list elected members list_places list_sessions evict_session
    list_methods call_command check_command call_query state_sizes state_get state_preview state_correct
    status status_of survey list_groups measure_links check_ready initialize add_learner change_membership set_members
    remove_nodes move_member transfer_leader set_priority set_autopilot autopilot_status discover prepare_edit
    trigger_snapshot kv_expire kv_ttl
    """.split()  # noqa: SIM905
)

is_internal: ContextVar[bool] = ContextVar("is_internal", default=False)
"""True within a traced call, a node's own tasks and the requests that it serves. Calls there are not the
application's."""


@dataclass(frozen=True)
class TracedClass:
    owner: type
    target: Callable[[Any], tuple[str | None, str | None]]
    named: dict[str, Callable[..., str]]


traced_classes: list[TracedClass] = []
on_new_class: list[Callable[[TracedClass], None]] = []


def traced[ClassT: type](
    target: Callable[[Any], tuple[str | None, str | None]] = lambda self: (None, None), **named: Callable[..., str]
) -> Callable[[ClassT], ClassT]:
    """Mark a class's async methods for applications, such as ``write`` and ``kv_get``. ``target(self)`` gives the group
    and the URL of the node, if known. ``named`` has further methods, each with a function that takes the method's
    arguments and names the operation."""

    def mark(owner: ClassT) -> ClassT:
        traced_classes.append(marked := TracedClass(owner, target, named))
        for wrap in on_new_class:
            wrap(marked)
        return owner

    return mark


@contextmanager
def internal() -> Iterator[None]:
    before = is_internal.get()
    is_internal.set(True)
    try:
        yield
    except GeneratorExit:  # the collector closes an abandoned coroutine in any context
        before = is_internal.get()
        raise
    finally:
        is_internal.set(before)
