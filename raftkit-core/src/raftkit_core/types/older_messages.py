"""The only code that reads raftkit's own messages. Nodes and adapters up to 0.1.19 give no reason with an error, so it
is taken from their words. Those can no longer change; today's errors name their reason themselves.
"""

from __future__ import annotations

import re

_REASONS = {
    "ACCESS_DENIED": {"unknown_token": r"^(a valid token is needed|the token was revoked)"},
    "BAD_COMMAND": {"too_large": r"^the command takes \d+ bytes"},
    "BAD_REQUEST": {
        "unknown_operation": r"^unknown operation",
        "unknown_route": r"is not offered here$|^the state machine kv/1 takes no queries",
        "unknown_field": r"unknown (field `(if_membership|revision|record|query_b64)`|query parameter 'query_b64')",
    },
    "IDENTITY": {"other_node": r" belongs to node ", "placeholder": r" is no database: "},
    "NOT_FOUND": {"unknown_route": r"^there is no '?/", "unknown_group": r"^no group "},
    "OVERLOADED": {
        "deploy": r" has other stored types ",
        "edit": r"^(commands are paused|another request is preparing)",
        "restore": r"^the cluster was restored or recovered",
    },
    "STORAGE": {"no_store": r"there is no store of "},
}


def reason_in(code: str, message: str) -> str | None:
    for reason, pattern in _REASONS.get(code, {}).items():
        if re.search(pattern, message):
            return reason
    return None


def clusters_in(message: str) -> dict[str, str]:
    """The details of a refusal with the reason ``other_cluster``; none for any other message."""
    found = re.search(r"belongs to cluster (?P<refused>[\w-]+), this node to (?P<refusing>[\w-]+)", message, re.ASCII)
    return {} if found is None else found.groupdict()


def refuses_a_node(message: str) -> bool:
    """Whether an ``AccessDenied`` of a node up to 0.1.21 is about the calling node, and not about its operation."""
    return re.fullmatch(r"[\w.-]+ is not a member", message, re.ASCII) is not None


def names_unsure_voters(doubt: str) -> bool:
    return doubt.endswith("may be emptied too")


def refuses_long_line(body: str) -> bool:
    return body.startswith("a line is too long")
