"""Test helpers: pytest fixtures, clusters in one process, an event loop with virtual time, checks of a class and its
upgrades, and a file layer that loses unsynced data. ``conformance/`` has the kits for adapters, ``simulation/`` the
simulated cluster, and ``linearizability/`` the checker of histories.

Names are resolved on first use (PEP 562): pytest imports this package in every run, to load its plugin, so the import
must be cheap.
"""

from typing import TYPE_CHECKING

from raftkit_core.util.lazy import lazy_names

if TYPE_CHECKING:
    from raftkit_core.testing.conformance.log_storage import LogStorageConformance
    from raftkit_core.testing.conformance.network import NetworkConformance
    from raftkit_core.testing.conformance.snapshot_storage import SnapshotStorageConformance
    from raftkit_core.testing.conformance.state_machine import StateMachineConformance
    from raftkit_core.testing.power import UnsyncedFiles
    from raftkit_core.testing.recording_service import BytesSource, RecordingService
    from raftkit_core.testing.rehearsal import advance, rehearse
    from raftkit_core.testing.simulation.invariants import InvariantBroken
    from raftkit_core.testing.simulation.simulation import Simulation
    from raftkit_core.testing.upgrades import check_upgrade
    from raftkit_core.testing.virtual_time import VirtualTimeLoop, run_virtual

__all__ = [
    "BytesSource",
    "InvariantBroken",
    "LogStorageConformance",
    "NetworkConformance",
    "RecordingService",
    "Simulation",
    "SnapshotStorageConformance",
    "StateMachineConformance",
    "UnsyncedFiles",
    "VirtualTimeLoop",
    "advance",
    "check_upgrade",
    "rehearse",
    "run_virtual",
]


if not TYPE_CHECKING:  # or type checkers would accept every name
    __getattr__, __dir__ = lazy_names(
        __name__,
        {
            ".conformance.log_storage": "LogStorageConformance",
            ".conformance.network": "NetworkConformance",
            ".conformance.snapshot_storage": "SnapshotStorageConformance",
            ".conformance.state_machine": "StateMachineConformance",
            ".power": "UnsyncedFiles",
            ".recording_service": "BytesSource RecordingService",
            ".rehearsal": "advance rehearse",
            ".simulation.invariants": "InvariantBroken",
            ".simulation.simulation": "Simulation",
            ".upgrades": "check_upgrade",
            ".virtual_time": "VirtualTimeLoop run_virtual",
        },
    )
