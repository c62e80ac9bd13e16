"""The released version as a fixture. Where it cannot be installed, its tests skip; in CI they fail."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
sys.path[:0] = [str(HERE), *(str(HERE.parent / name) for name in ("faults", "http", "redis_storage"))]
import old_version  # noqa: E402 (its folder is on the path from here on)


@pytest.fixture(scope="session")
def released_python(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Python of an environment with the released version."""
    return installed(old_version.RELEASED, tmp_path_factory)


@pytest.fixture(scope="session")
def previous_python(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Python of an environment with the release before this one."""
    return installed(old_version.PREVIOUS, tmp_path_factory)


def installed(commit: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    if (reason := old_version.why_not(commit)) is not None:
        if os.environ.get("CI"):
            pytest.fail(reason, pytrace=False)
        pytest.skip(reason)
    return str(old_version.install(tmp_path_factory.mktemp("released"), commit))
