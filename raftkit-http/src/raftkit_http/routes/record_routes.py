"""The routes for level 3 of the key-value machine, with their roles: ranges, conditional transactions and leases."""

from __future__ import annotations

from raftkit_core.types.keys import MAX_KEYS_AT_ONCE, Lease, LeaseStatus
from raftkit_http.api.middleware import Route
from raftkit_http.protocol import record_schema
from raftkit_http.protocol.schema import ONCE_HEADERS
from raftkit_http.routes import records

LEASE_EXAMPLE = 2


def record_routes() -> list[Route]:
    return [
        Route(
            "POST",
            "/v1/range",
            "read",
            "Read or count keys, with their versions and leases",
            records.post_range,
            body=record_schema.RangeRequest,
            example={"prefix": "greet", "limit": 10},
            answers={"range": record_schema.RangeAnswer},
            about=f"A response holds at most {MAX_KEYS_AT_ONCE} records or 8 MiB. A larger range is refused with"
            " TOO_MANY_KEYS, unless the request has `limit` or `max_bytes`; then `more` is true. With `revision`,"
            " the keys are read as they were then; if the node no longer keeps that state, the error is COMPACTED.",
        ),
        Route(
            "POST",
            "/v1/delete-range",
            "write",
            "Delete a range of keys",
            records.post_delete_range,
            body=record_schema.DeleteRangeRequest,
            example={"prefix": "cache/"},
            headers=ONCE_HEADERS,
            answers={"deleted": record_schema.DeleteAnswer},
            about=f"More than {MAX_KEYS_AT_ONCE} keys or 16 MiB are refused with TOO_MANY_KEYS. With `limit` the first"
            " keys are deleted instead; repeat the request while `more` is true.",
        ),
        Route(
            "POST",
            "/v1/if",
            "write",
            "Compare keys, then run one of two lists of operations",
            records.post_if,
            body=record_schema.IfRequest,
            example={
                "compares": [{"key": "owner", "field": "version", "operand": 0}],
                "then": [{"put": {"key": "owner", "value": "ann"}}, {"range": {"key": "greeting"}}],
                "otherwise": [{"range": {"key": "owner"}}],
            },
            headers=ONCE_HEADERS,
            answers={"if": record_schema.IfAnswer},
            about="A comparison that does not hold is no error: see `succeeded`. All changes have the same revision.",
        ),
        Route(
            "POST",
            "/v1/leases",
            "write",
            "Grant a lease",
            records.post_lease,
            body=record_schema.GrantRequest,
            example={"ttl_ms": 30_000},
            headers=ONCE_HEADERS,
            answers={"lease": Lease},
            about="Keys that are put with its id are deleted when it ends.",
        ),
        Route(
            "POST",
            "/v1/leases/keep-alive",
            "write",
            "Keep a lease alive",
            records.post_keep_alive,
            body=record_schema.LeaseRequest,
            example={"id": LEASE_EXAMPLE},
            answers={"lease-status": LeaseStatus},
            about="Its time to live begins again. This writes nothing to the log.",
        ),
        Route(
            "POST",
            "/v1/leases/revoke",
            "write",
            "End a lease and delete its keys",
            records.post_revoke,
            body=record_schema.LeaseRequest,
            example={"id": LEASE_EXAMPLE},
            headers=ONCE_HEADERS,
            answers={"deleted": record_schema.DeleteAnswer},
        ),
        Route(
            "GET",
            "/v1/leases",
            "read",
            "List leases",
            records.get_leases,
            query=("after", "limit", "consistency"),
            answers={"leases": record_schema.LeasesAnswer},
        ),
        Route(
            "GET",
            "/v1/leases/{id}",
            "read",
            "The remaining time of a lease",
            records.get_lease,
            query=("keys",),
            path_example=f"/v1/leases/{LEASE_EXAMPLE}",
            answers={"lease-status": LeaseStatus},
        ),
    ]
