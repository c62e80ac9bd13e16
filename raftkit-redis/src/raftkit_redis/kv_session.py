"""The connection of a ``redis-kv`` state machine: the names of its Redis keys, and its exclusive ownership of them."""

from collections.abc import Sequence
from typing import Any

from raftkit_core.errors import StorageCorrupt, StorageError, rejoin_hint
from raftkit_core.storage.identity import StoreOwner
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.kv import KV_MACHINE
from raftkit_redis import codec, kv_scripts
from raftkit_redis.hints import REBUILD_STATE, as_damage
from raftkit_redis.holder import Holder
from raftkit_redis.link import Argument
from raftkit_redis.options import RedisOptions
from raftkit_redis.scripts import IDENTITY, Script
from raftkit_redis.session import FencedSession, Seen

VIEWS_MAX = 8
"""Maximum number of views (point-in-time readers for snapshots, digests and long queries) that are open at once. Each
view gets a slot, a number below this limit that is part of its Redis key names. The names are thus fixed, so leftovers
of a crash can be found and removed."""


class KvKeys:
    """The Redis key names of one state machine. The braces keep the keys in one Redis Cluster hash slot, and separate
    from those of a log with the same prefix."""

    def __init__(self, prefix: str) -> None:
        self._start = f"{{{prefix}}}:kv"
        self.meta = f"{self._start}:meta"
        self.records = f"{self._start}:records"
        self.pattern = f"{self._start}:*"

    def cells(self, generation: int) -> tuple[str, str]:
        """Return the names of the hash of values and the sorted set of keys for ``generation``, one numbered copy of
        the state."""
        return f"{self._start}:data:{generation}", f"{self._start}:keys:{generation}"

    def loaded_records(self, generation: int) -> str:
        """The hash in which a restore collects the next ``records``."""
        return f"{self.records}:{generation}"

    def view(self, slot: int) -> tuple[str, str]:
        return f"{self._start}:view:{slot}:data", f"{self._start}:view:{slot}:keys"

    @property
    def views(self) -> list[str]:
        return [key for slot in range(VIEWS_MAX) for key in self.view(slot)]


class KvSession(FencedSession):
    """The connection of a ``redis-kv`` machine.

    Unlike the log, it needs no local file to detect lost writes: if Redis loses writes of the state machine, the node
    applies those entries again from its log.
    """

    peek = kv_scripts.KV_PEEK
    claim = kv_scripts.KV_CLAIM
    role = ":kv"
    newest_format = codec.KV_LEVEL_3_FORMAT
    waits_for_data = True  # a node cannot repeat a batch whose application has failed

    def __init__(self, options: RedisOptions, context: AdapterContext) -> None:
        super().__init__(options, context, None)
        self.names = KvKeys(options.prefix)
        self.keys = (self.names.meta, self.names.records, *self.names.cells(0))

    def _parse_peek(self, response: list[Any], me: Holder) -> Seen:
        location = self.options.location
        meta = self.names.meta
        match bytes(response[0]):
            case b"OK":
                _, form, owner, holder, identity_blob, _, _ = response
                seen = self._seen(form, owner, holder, identity_blob, me)
                if (found := seen.identity) is not None:
                    stored = StoreOwner(found.node_id, found.group, found.cluster, found.machine or "")
                    stored.check(self._context, KV_MACHINE, location)
                return seen
            case b"NONE":
                return Seen()
            case b"ORPHAN":
                raise as_damage(
                    StorageCorrupt(
                        f"{location} has {response[1].decode()}, but {meta} is missing",
                        subject="state machine",
                        verb="open",
                        hint=f"{REBUILD_STATE}; or {rejoin_hint()}",
                    )
                )
            case _:
                raise StorageError(
                    f"{location} is used by another program: {meta} is a {response[1].decode()}, "
                    "not written by raftkit",
                    subject="state machine",
                    verb="open",
                    hint="choose another prefix: ?prefix=NAME in the state machine's URL",
                )

    async def _all_keys(self) -> list[str]:
        """Scan for the keys, because the list of generations in the meta hash may be damaged."""
        keys = [self.names.meta]
        cursor = b"0"
        while True:
            cursor, found = await self._link.call("SCAN", cursor, "MATCH", self.names.pattern, "COUNT", 1000)
            keys += (key.decode(errors="replace") for key in found)
            if cursor == b"0":
                return keys

    async def change_identity(self, blob: bytes) -> None:
        """Save the encoded record of which node and cluster this state belongs to. Raises: StorageError or a
        subclass."""
        await self.commit(IDENTITY, [blob], subject="identity")

    async def change(self, script: Script, keys: Sequence[str], arguments: Sequence[Argument]) -> None:
        """Like :meth:`commit`, but run ``script`` on the meta hash and ``keys``. Raises: StorageError or a subclass."""
        claimed = self.keys
        self.keys = (self.names.meta, *keys)
        try:
            await self.commit(script, arguments, subject="state machine")
        finally:
            self.keys = claimed
