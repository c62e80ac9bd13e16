"""Removes internal details from errors. Only admins see file paths and the texts of storage, plugin and fatal errors;
the node's log has these details too.

Every caller learns the error code, whether the request took effect, and whether to retry. If the node has no tokens
configured, every caller is an admin.
"""

import re

import msgspec

from raftkit_core import errors
from raftkit_core.admin.status import NodeReport, NodeStatus, PeerStatus
from raftkit_core.errors import ErrorInfo
from raftkit_core.types.metrics import NodeEvent
from raftkit_http.server.access import Caller

ASK_AN_ADMIN = "see the node's log, or repeat the request with a token of the role admin"
STOPPED = "stopped for good"

_ABOUT_THE_MACHINE: dict[type[errors.RaftError], str] = {
    errors.Fatal: f"the node has {STOPPED}",
    errors.StorageError: "the node's storage failed",
    errors.PluginError: "a plugin of the node failed",
    errors.RemoteError: "another node failed",
}
_ABOUT_THE_REQUEST = (
    errors.AccessDenied,
    errors.BadCommand,
    errors.BadRequest,
    errors.CommandRejected,
    errors.ConditionFailed,
    errors.NotFound,
    errors.Stopped,
)
"""Errors about the request itself. They are not redacted, because they may quote a key that looks like a file path."""
_PATH = re.compile(
    r"""[a-z][\w+.-]*:///[^\s'",;)]*  # the URL of a file
    | (?<![\w:/.-])~?/(?:[^\s/'",:;)]+/)+[^\s'",:;)]*
    | (?<![\w/:.-])[\w.-]+(?:/[\w.-]+)+\.\w+\b
    | \b[A-Za-z]:\\[^\s'",;)]*""",
    re.VERBOSE,
)


def without_paths(text: str) -> str:
    return _PATH.sub("…", text)


def info_for(caller: Caller, error: BaseException) -> ErrorInfo:
    """``error`` with the details that ``caller`` may see."""
    info = errors.to_info(error)
    if caller.allows("admin") or isinstance(error, _ABOUT_THE_REQUEST):
        return info
    for kind, words in _ABOUT_THE_MACHINE.items():
        if isinstance(error, kind):
            return msgspec.structs.replace(info, message=words, hint=ASK_AN_ADMIN)
    hint = None if info.hint is None else without_paths(info.hint)
    return msgspec.structs.replace(info, message=without_paths(info.message), hint=hint)


def status_for(caller: Caller, status: NodeStatus) -> NodeStatus:
    if caller.allows("admin"):
        return status
    peers = status.replication
    return msgspec.structs.replace(
        status,
        fatal=None if status.fatal is None else f"{STOPPED}: {ASK_AN_ADMIN}",
        needs_rejoin=None if status.needs_rejoin is None else without_paths(status.needs_rejoin),
        snapshot_error=status.snapshot_error and without_paths(status.snapshot_error),
        refused_snapshot=status.refused_snapshot and without_paths(status.refused_snapshot),
        reload_errors=[f"{each.partition(': ')[0]}: {ASK_AN_ADMIN}" for each in status.reload_errors],
        expiring_tokens=[each for each in status.expiring_tokens if _may_know(caller, each)],
        methods=[] if caller.prefixes else status.methods,
        indexes=[] if caller.prefixes else status.indexes,
        storage=msgspec.structs.replace(status.storage, location=""),
        replication=None if peers is None else {peer: _peer(view) for peer, view in peers.items()},
    )


def _may_know(caller: Caller, expiring_token: str) -> bool:
    """A restricted caller learns only of its own token."""
    return not caller.prefixes or expiring_token.partition(" ")[0] == caller.name


def events_for(caller: Caller, events: list[NodeEvent]) -> list[NodeEvent]:
    return events if caller.allows("admin") else [_event(event) for event in events]


def report_for(caller: Caller, report: NodeReport) -> NodeReport:
    if caller.allows("admin"):
        return report
    return msgspec.structs.replace(
        report,
        status=None if report.status is None else status_for(caller, report.status),
        events=events_for(caller, report.events),
        error=None if report.error is None else without_paths(report.error),
    )


def _peer(view: PeerStatus) -> PeerStatus:
    return view if view.last_error is None else msgspec.structs.replace(view, last_error=without_paths(view.last_error))


def _event(event: NodeEvent) -> NodeEvent:
    if event.kind != "fatal":
        return msgspec.structs.replace(event, message=without_paths(event.message))
    return msgspec.structs.replace(event, message=f"{event.message.partition(' ')[0]} {STOPPED}")
