"""The tutorial's box office on three nodes. A ``boxoffice`` on ``PYTHONPATH`` takes the place of this checkout's."""

import os
import sys
from contextlib import AbstractAsyncContextManager
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

from .cluster import TESTS, Servers, raftkit_servers
from .measure import SEGMENTS

EXAMPLES = str(TESTS.parent / "docs/examples/boxoffice/src")


def _load_tutorial() -> ModuleType:
    """Tests import this module too, so it leaves ``sys.path`` and the name ``boxoffice`` to them."""
    files = (Path(folder, "boxoffice/office.py") for folder in [*sys.path, EXAMPLES])
    spec = spec_from_file_location("benchmarked_office", next(filter(Path.exists, files)))
    module = sys.modules[spec.name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


tutorial = _load_tutorial()


def office_servers(environment: dict[str, str] | None = None) -> AbstractAsyncContextManager[Servers]:
    given = (environment or os.environ).get("PYTHONPATH")
    path = EXAMPLES if given is None else given + os.pathsep + EXAMPLES
    flags = ("--storage", SEGMENTS, "--state-machine", "import:boxoffice.office:Office")
    return raftkit_servers(*flags, environment={"PYTHONPATH": path})


class OnRaftkit:
    """One caller, with the methods of those in ``baselines/postgres_office.py``."""

    def __init__(self, office: tutorial.Office) -> None:
        self._office = office
        self.hold = office.hold
        self.pay = office.pay
        self.booking = office.booking

    async def ticket(self) -> tutorial.Booking:
        """Send a ticket, as the tutorial's worker does."""
        job = await self._office.tickets.take(visibility_timeout=60)
        booking = await self._office.booking(job.item)
        assert await self._office.tickets.ack(job.receipt), "an ack was refused"
        return booking

    async def totals(self) -> tuple:
        """The revenue, and the numbers of requests and of open tickets."""
        jobs = await self._office.tickets.counts()
        tickets = jobs.ready + jobs.taken + jobs.delayed + jobs.dead
        return await self._office.revenue(), await self._office.requests.size(), tickets
