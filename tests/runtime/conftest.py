"""Makes the helpers of this folder importable."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from raftkit_core.runtime.cluster_levels import ClusterLevels

sys.path.insert(0, str(Path(__file__).parent))


@pytest.fixture
def founded_at_level_1(monkeypatch):
    """Clusters begin as those of earlier releases did."""
    monkeypatch.setattr(ClusterLevels, "to_begin_at", lambda self, founders: {})
