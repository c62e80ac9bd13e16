"""Fixtures of the fault suite. They skip, with a reason, if the machine cannot inject such faults."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from suites.faults import namespaces
from suites.faults.fuse_disk import FuseDisk, why_not


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[FuseDisk]:
    """A disk whose power can be cut."""
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    with FuseDisk(tmp_path / "below", tmp_path / "disk") as mounted:
        yield mounted


@pytest.fixture
def network() -> Iterator[namespaces.Namespaces]:
    """A network namespace for each of three nodes."""
    if (reason := namespaces.why_not()) is not None:
        pytest.skip(reason)
    with namespaces.Namespaces(["n1", "n2", "n3"]) as made:
        yield made
