"""Runs the whole kit once more, on a file that is rewritten all the time."""

import pytest

from raftkit_core.errors import UnknownOption
from raftkit_core.plugins import load_plugins
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing import LogStorageConformance
from raftkit_core.testing.conformance.log_storage import entries, log_id, opened, write


class TestSmallFile(LogStorageConformance):
    url = "shelf:n1.log?rewrite_bytes=2000"

    async def test_a_small_limit_keeps_the_file_small(self):
        async with opened(self.opener()) as storage:
            for index in range(200):
                await write(storage, LogBatch(entries=entries(1, index, index + 1, b"x" * 100)))
                await write(storage, LogBatch(purge_upto=log_id(1, index)))
            assert (await storage.info()).size_bytes < 6000

    def test_a_misspelt_option_is_refused_with_the_right_one(self):
        with pytest.raises(UnknownOption, match="did you mean 'rewrite_bytes'"):
            load_plugins().log_storage("shelf:n1.log?rewrite_byte=1", self.context())
