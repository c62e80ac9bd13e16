"""The bodies of the autopilot routes."""

import msgspec

from raftkit_core.types.autopilot import AutopilotPolicy, DiscoveredNode
from raftkit_http.protocol.schema import Request


class PolicyBody(AutopilotPolicy, frozen=True, forbid_unknown_fields=True):
    """A policy in a request, where a misspelled field is an error."""


class SetAutopilotRequest(Request):
    """``policy`` is null to turn autopilot off."""

    policy: PolicyBody | None
    dry_run: bool = False


class DiscoverRequest(Request):
    seed: str


class DiscoveredAnswer(msgspec.Struct, frozen=True, kw_only=True):
    nodes: list[DiscoveredNode]
