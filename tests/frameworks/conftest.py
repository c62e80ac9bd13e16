"""The Redis server that Celery uses as its broker."""

import sys
from pathlib import Path

import pytest

sys.path[:0] = [str(Path(__file__).parent), str(Path(__file__).parents[1] / "redis_storage")]


@pytest.fixture
def broker_binary():
    from redis_servers import BINARIES, NO_SERVER

    if not BINARIES:
        pytest.skip(NO_SERVER)
    return next(iter(BINARIES.values()))
