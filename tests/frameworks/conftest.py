"""The Redis server that Celery uses as its broker."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "redis_storage"))


@pytest.fixture
def broker_binary():
    from redis_servers import BINARIES

    if not BINARIES:
        pytest.skip("needs redis-server or valkey-server on PATH")
    return next(iter(BINARIES.values()))
