import pytest

from raftkit_core.services.damage import file_watch, leaving, rejoin, repair


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    """No background check runs unless a test asks for it with ``checks_often``."""
    monkeypatch.setattr(repair, "FIRST_CHECK_SECONDS", 3600.0)
    monkeypatch.setattr(repair, "REPAIR_RETRY_SECONDS", 0.05)
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 0.1)
    monkeypatch.setattr(file_watch, "IDLE_LOOK_SECONDS", 0.1)
    monkeypatch.setattr(leaving, "ASK_AGAIN_SECONDS", 0.1)
    monkeypatch.setattr(rejoin, "START_TIMEOUTS", 3)


@pytest.fixture
def checks_often(short_waits, monkeypatch):
    for name in ("FIRST_CHECK_SECONDS", "CHECK_INTERVAL_SECONDS", "CHECK_RETRY_SECONDS"):
        monkeypatch.setattr(repair, name, 0.1)
    for name in ("BUSY_PAUSE_SECONDS", "IDLE_PAUSE_SECONDS"):
        monkeypatch.setattr(repair, name, 0.001)
