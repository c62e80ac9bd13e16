"""Random requests of etcd's JSON API, from a seed.

Servers number revisions and leases differently. So a request names them by their order, as :class:`Revision` and
:class:`Lease`, and ``etcd_transcript.py`` puts in the numbers of each server.

The requests avoid four cases in which etcd's response is an accident of its code. Comments here name them, and
docs/reference/etcd.md lists them.
"""

import random
import re
from dataclasses import dataclass, field
from typing import Any

Body = dict[str, Any]

FOLDERS = (b"a/", b"b/", "é/".encode())
NAMES = tuple(name.encode() for name in ("", "1", "10", "2", "1\0", "x/y", "\uffff", "\U0001f600"))
KEYS = (*(folder + name for folder in FOLDERS for name in NAMES), b"a", b"c")
BOUNDS = (*KEYS, b"\1", b"a0", b"b/1\0\0", b"\xc3", b"b/\xf0", b"b/\xff", b"\xff")
"""Bounds of ranges. Some are not UTF-8."""
VALUES = (b"", b"0", b"1", b"10", b"\0", b"\xff\xfe", b"v" * 300)
NO_END = b"\0"
TTL_SECONDS = (3600, 86_400, 9_000_000_000)
"""No lease expires during a run."""


@dataclass(frozen=True)
class Revision:
    """The revision of the n-th change; a future revision if there were fewer changes."""

    order: int


@dataclass(frozen=True)
class Lease:
    """The id of the n-th lease. Order 0 is an id that was never granted."""

    order: int


@dataclass
class History:
    """What the responses so far have shown. Requests refer to it, so that comparisons are true as often as false."""

    changes: int = 0
    compacted: int = 0
    """The order of the change at which the last compaction was."""
    leases: int = 0
    live_leases: list[int] = field(default_factory=list)
    records: dict[bytes, Body] = field(default_factory=dict)
    """The last seen fields of each key. They may be out of date."""


class Requests:
    def __init__(self, seed: int, history: History) -> None:
        self._random = random.Random(seed)
        self._history = history

    def next(self) -> tuple[str, Body]:
        """Return a path below ``/v3/`` and a body."""
        kinds = {
            ("kv/put", self._put): 26,
            ("kv/range", self.range): 18,
            ("kv/range", self._past_range): 10,
            ("kv/compaction", self._compaction): 0.5,
            ("kv/txn", self._txn): 28,
            ("kv/deleterange", self._delete): 5,
            ("lease/grant", self._grant): 3 if len(self._history.live_leases) < 6 else 0,
            (self._pick("lease/revoke", "kv/lease/revoke"), self._about_lease): 2,
            (self._pick("lease/timetolive", "kv/lease/timetolive"), self._about_lease): 3,
            ("lease/keepalive", self._about_lease): 2,
            (self._pick("lease/leases", "kv/lease/leases"), dict): 1,
            ("watch", self._watch): 1,
        }
        path, make = self._random.choices(list(kinds), list(kinds.values()))[0]
        return path, make()

    def spelled(self, part: Any) -> Any:
        """Write a body, which has a server's numbers already, in one of the forms that etcd accepts."""
        if isinstance(part, dict):
            return {self._field_name(name): self.spelled(value) for name, value in part.items()}
        if isinstance(part, list):
            return [self.spelled(item) for item in part]
        if isinstance(part, tuple):  # the name and the number of an enum
            return self._pick(*part)
        return str(part) if type(part) is int and self._chance(0.5) else part

    def _field_name(self, name: str) -> str:
        return re.sub(r"_(.)", lambda found: found[1].upper(), name) if self._chance(0.2) else name

    def _pick(self, *options: Any) -> Any:
        return self._random.choice(options)

    def _chance(self, share: float) -> bool:
        return self._random.random() < share

    def _some(self, share: float, **fields: Any) -> Body:
        """Each of ``fields`` with the probability ``share``."""
        return {name: value for name, value in fields.items() if self._chance(share)}

    def _enum(self, *names: str) -> tuple[str, int]:
        return self._pick(*((name, number) for number, name in enumerate(names)))

    def _key(self) -> bytes:
        return b"" if self._chance(0.002) else self._pick(*KEYS)

    def _folder(self) -> Body:
        folder = self._pick(*FOLDERS)
        return {"key": folder, "range_end": folder[:-1] + b"0"}

    def _between(self) -> Body:
        start, end = sorted(self._random.sample(BOUNDS, 2))
        return {"key": start, "range_end": end}

    def _keys(self, single: float) -> Body:
        """One key with the probability ``single``, else a range, which may be open, reversed or empty."""
        if self._chance(single):
            return {"key": self._key()}
        any_two = {"key": self._pick(*BOUNDS), "range_end": self._pick(*BOUNDS)}
        from_key = {"key": self._pick(b"\0", self._pick(*BOUNDS)), "range_end": NO_END}
        return self._pick(self._folder(), self._between(), any_two, from_key)

    def _revision(self) -> Revision:
        return Revision(max(self._history.changes + self._random.randint(-40, 2), 1))

    def _lease(self) -> Lease:
        history = self._history
        if history.live_leases and self._chance(0.9):
            return Lease(self._pick(*history.live_leases))
        return Lease(self._random.randint(0, history.leases))

    def range(self) -> Body:
        body = self._keys(0.3) | self._some(0.3, limit=self._random.randint(-1, 6))
        body |= self._some(0.15, keys_only=True, count_only=True, serializable=True)
        body |= self._some(0.3, sort_order=self._enum("NONE", "ASCEND", "DESCEND"))
        for name in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            body |= self._some(0.08, **{name: self._revision()})
        if self._chance(0.3):
            # Among more than 12 keys, etcd puts keys with equal fields in an arbitrary order.
            body |= self._folder() | {"sort_target": self._enum("KEY", "VERSION", "CREATE", "MOD", "VALUE")}
            if body.get("sort_order", ("NONE", 0))[0] == "NONE":
                body.pop("limit", None)  # without an order, etcd applies the limit before it sorts
        return body

    def _past_range(self) -> Body:
        return self.range() | {"revision": self._pick(0, -1) if self._chance(0.05) else self._revision()}

    def _compaction(self) -> Body:
        return {"revision": self._revision()} | self._some(0.5, physical=True)

    def _put(self) -> Body:
        body = {"key": self._key()} | self._some(0.3, prev_kv=True)
        if self._chance(0.1):
            # etcd reports a missing lease before a missing key in a put, and after it in a transaction.
            kept = self._pick({"ignore_value": True}, {"ignore_lease": True, "value": self._pick(*VALUES)})
            live = {"lease": Lease(self._pick(*self._history.live_leases))} if self._history.live_leases else {}
            return body | kept | self._some(0.1, ignore_lease=True, value=b"1", **live)
        return body | self._some(0.9, value=self._pick(*VALUES, None)) | self._some(0.3, lease=self._lease())

    def _delete(self) -> Body:
        return self._keys(0.75) | self._some(0.5, prev_kv=True)

    def _compare(self) -> Body:
        keys = self._keys(0.8)
        target = self._enum("VERSION", "CREATE", "MOD", "VALUE", "LEASE")
        name, anything = (
            ("version", self._random.randint(-1, 4)),
            ("create_revision", self._pick(0, self._revision())),
            ("mod_revision", self._pick(0, self._revision())),
            ("value", self._pick(*VALUES)),
            ("lease", self._pick(0, self._lease())),
        )[target[1]]
        seen = self._history.records.get(keys["key"], {}).get(name, anything)
        body = keys | {"target": target} | self._some(0.95, **{name: self._pick(seen, seen, anything)})
        return body | self._some(0.7, result=self._enum("EQUAL", "GREATER", "LESS", "NOT_EQUAL"))

    def _txn(self, depth: int = 0, may_delete: bool = True) -> Body:
        return self._some(
            0.9,
            compare=[self._compare() for _ in range(self._pick(0, 1, 1, 1, 2, 3))],
            success=self._operations(depth, may_delete),
            failure=self._operations(depth, may_delete),
        )

    def _operations(self, depth: int, may_delete: bool) -> list[Body]:
        """etcd refuses to put and delete one key in a transaction. But it overlooks the conflict if the deleted range
        has no end, or if the deletion is in a nested transaction after another one. It sees a conflict with an empty
        range that begins at the key."""
        operations: list[Body] = []
        for _ in range(self._pick(0, 1, 1, 2, 2, 3, 4)):
            kind = self._pick("put", "put", "put", "range", "range", "delete", "txn")
            if kind == "put":
                operations.append({"request_put": self._put()})
            elif kind == "delete" and may_delete:
                keys = {"key": self._key()} if self._chance(0.7) else self._pick(self._folder(), self._between())
                operations.append({"request_delete_range": keys | self._some(0.5, prev_kv=True)})
            elif kind == "txn" and depth < 3:
                is_first = not any("request_txn" in operation for operation in operations)
                operations.append({"request_txn": self._txn(depth + 1, may_delete and is_first)})
            else:
                operations.append({} if self._chance(0.003) else {"request_range": self.range()})
        return operations

    def _grant(self) -> Body:
        ttl = 9_000_000_001 if self._chance(0.03) else self._pick(*TTL_SECONDS)
        return {"TTL": ttl} | self._some(0.5, ID=0)

    def _about_lease(self) -> Body:
        return self._some(0.98, ID=self._lease()) | self._some(0.7, keys=True)

    def _watch(self) -> Body:
        body = self._keys(0.3) | self._some(0.6, start_revision=self._revision(), prev_kv=True)
        body |= self._some(0.3, filters=[self._enum("NOPUT", "NODELETE")], watch_id=self._random.randint(1, 9))
        return {"create_request": body}
