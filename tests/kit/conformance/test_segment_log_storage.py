"""``segments:`` keeps the contract of log storage, with every fault hook."""

import errno
import os

import msgspec
import pytest

from raftkit_core.testing.conformance.log_storage import LogStorageConformance, vote

pytestmark = pytest.mark.slow


class TestSegmentLogStorage(LogStorageConformance):
    url = "segments:log"
    python_files = True

    async def make_next_write_fail(self, storage):
        def fail(*_):
            raise OSError(errno.EIO, "failed")

        store = storage._thread.store
        store._files.take = fail
        if store._descriptor is not None:
            with open(os.devnull, "rb") as read_only:  # noqa: ASYNC230
                os.dup2(read_only.fileno(), store._descriptor)

    async def store_exists(self, opener):
        return any(self.folder.iterdir())

    async def remove_entry(self, opener, index):
        (path,) = self.folder.glob("log/*.seg")
        content = path.read_bytes()
        at, salt = content.index(b"payload-%d-" % index), content[:4]
        path.write_bytes(
            (content[: content.rindex(salt, 0, at)] + content[content.index(salt, at) :]).ljust(65536, b"\0")
        )

    async def damage_entry(self, opener, index):
        self.flip(b"payload", index)

    async def damage_vote(self, opener):
        self.flip(msgspec.msgpack.encode(vote(7, "n2", committed=True)), 0)

    def flip(self, wanted, number):
        """Flip a bit in the last byte of one of the places where ``wanted`` is stored."""
        (path,) = self.folder.glob("log/*.seg")
        content = bytearray(path.read_bytes())
        content[len(wanted.join(content.split(wanted)[: number + 1])) + len(wanted) - 1] ^= 1
        path.write_bytes(content)
