"""The Redis server that Celery uses as its broker."""

import pytest


@pytest.fixture
def broker_binary():
    from redis_storage.redis_servers import BINARIES, NO_SERVER

    if not BINARIES:
        pytest.skip(NO_SERVER)
    return next(iter(BINARIES.values()))
