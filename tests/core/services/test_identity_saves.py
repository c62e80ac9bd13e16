"""The store's identity is saved by one write at a time, and a started save is completed."""

import asyncio

import msgspec
import pytest

from raftkit_core.errors import IdentityError, StorageError
from raftkit_core.requests.store_identity import Identity
from raftkit_core.storage.memory import MemoryLogStorage
from raftkit_core.types.identity import StoreIdentity

pytestmark = pytest.mark.virtual_time

NEW = StoreIdentity(node_id="n1", store_id="5a" * 16, cluster="default")


class SlowStorage(MemoryLogStorage):
    """Takes a second for a save; counts saves, and those under way at once."""

    def __init__(self) -> None:
        super().__init__()
        self.saves = 0
        self.under_way = 0
        self.most = 0
        self.fails = False

    async def save_identity(self, identity: StoreIdentity) -> None:
        self.saves += 1
        self.under_way += 1
        self.most = max(self.most, self.under_way)
        try:
            await asyncio.shield(asyncio.sleep(1))
            if self.fails:
                raise StorageError("I/O error")
            self.disk.identity = identity
        finally:
            self.under_way -= 1


async def adopt_and_give_up(identity: Identity) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.25):  # like a peer's hello that times out while it is handled
            await identity.adopt_cluster("c1")


async def test_a_cancelled_caller_does_not_cause_concurrent_saves() -> None:
    """A hello may time out during a save on a slow disk; the next hello must not start a second save beside it."""
    storage = SlowStorage()
    identity = Identity(storage, NEW)
    await adopt_and_give_up(identity)
    await identity.adopt_cluster("c1")
    assert (storage.saves, storage.most) == (1, 1)
    assert identity.current.cluster_id == "c1"
    assert storage.disk.identity == msgspec.structs.replace(NEW, cluster_id="c1")


async def test_concurrent_identity_changes_are_all_saved() -> None:
    storage = SlowStorage()
    identity = Identity(storage, NEW)
    await asyncio.gather(identity.adopt_cluster("c1"), identity.save_lease(500), identity.save_lease(300))
    assert (storage.saves, storage.most) == (2, 1)
    assert storage.disk.identity == msgspec.structs.replace(NEW, cluster_id="c1", largest_lease_ms=500)
    with pytest.raises(IdentityError, match="belongs to cluster c1"):
        await identity.adopt_cluster("c2")


async def test_a_failed_save_stops_the_node_even_if_its_caller_was_cancelled() -> None:
    """After a failed save the store cannot be used, whether or not the caller is still there."""
    storage = SlowStorage()
    storage.fails = True
    identity = Identity(storage, NEW)
    told: list[BaseException] = []
    identity.failed = told.append
    await adopt_and_give_up(identity)
    await asyncio.sleep(1)
    assert [str(error) for error in told] == ["I/O error"]
    assert identity.current == NEW


async def test_closing_waits_a_limited_time_for_a_save() -> None:
    storage = SlowStorage()
    identity = Identity(storage, NEW)
    await adopt_and_give_up(identity)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await identity.close()
    await asyncio.sleep(1)
    assert storage.under_way == 0
