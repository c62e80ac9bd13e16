"""The released versions as fixtures. Where one cannot be installed, its tests skip; in CI they fail."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
sys.path[:0] = [str(HERE), *(str(HERE.parent / name) for name in ("docs", "faults", "http", "redis_storage"))]
import old_version  # noqa: E402 (its folder is on the path from here on)


@pytest.fixture(scope="session")
def released_python(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Python of an environment with the first release, 0.1.0."""
    return installed("0.1.0", tmp_path_factory)


@pytest.fixture(scope="session")
def python_0_1_9(tmp_path_factory: pytest.TempPathFactory) -> str:
    return installed("0.1.9", tmp_path_factory)


@pytest.fixture(scope="session")
def python_0_1_13(tmp_path_factory: pytest.TempPathFactory) -> str:
    return installed("0.1.13", tmp_path_factory)


@pytest.fixture(scope="session")
def python_0_1_14(tmp_path_factory: pytest.TempPathFactory) -> str:
    return installed("0.1.14", tmp_path_factory)


@pytest.fixture(params=["python_0_1_9", "python_0_1_13", "python_0_1_14"])
def previous_python(request: pytest.FixtureRequest) -> str:
    """Python of each release that has locks."""
    return request.getfixturevalue(request.param)


def installed(version: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    commit = old_version.RELEASES[version]
    if (reason := old_version.why_not(commit)) is not None:
        if os.environ.get("CI"):
            pytest.fail(reason, pytrace=False)
        pytest.skip(reason)
    return str(old_version.install(tmp_path_factory.mktemp("released"), commit))
