"""The steps of the demo, with real processes."""

import asyncio
import time
import uuid
from collections.abc import Callable, Sequence
from typing import Any

from raftkit_cli.cluster.layout import ClusterFolder, LocalNode
from raftkit_cli.cluster.serving import check_alive, until_answers, until_served
from raftkit_cli.demo.report import Report
from raftkit_cli.demo.samples import SampleWriter
from raftkit_cli.demo.writer import Writer
from raftkit_cli.invocation.endpoints import Target
from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.remote.client import make_client
from raftkit_core.admin.client import ClusterClient
from raftkit_core.admin.status import NodeStatus
from raftkit_core.errors import RaftError

DEMO_KEY_COUNT = 200
DEMO_POLL_S = 0.03
DIGEST_DIGITS = 8
REQUEST_S = 3.0
"""Timeout of one request in seconds: longer than an election, so that most writes need no retry."""
STEP_SECONDS_MIN = 20.0
"""One step may take a third of the demo's deadline, and at least this long."""


class Scenario:
    """One run of the demo on the cluster in ``folder``. ``print_step`` prints each step, and the results are written to
    ``report``. It writes ``commands`` if there are any, else keys."""

    def __init__(
        self,
        invocation: Invocation,
        folder: ClusterFolder,
        report: Report,
        print_step: Callable[[str], None],
        *,
        is_durable: bool,
        is_tied: bool,
        deadline_s: float,
        commands: Sequence[Any] = (),
    ) -> None:
        self._invocation = invocation
        self._folder = folder
        self._report = report
        self._print_step = print_step
        self._is_durable = is_durable
        self._is_tied = is_tied
        self._step_s = max(deadline_s / 3, STEP_SECONDS_MIN)
        self._commands = commands
        self._alive: list[LocalNode] = []
        """Nodes that should be running."""

    async def run(self) -> None:
        """Run all steps of the demo. Raises: CliError (DEMO_FAILED, NODE_FAILED, …) as soon as a check fails."""
        folder, report = self._folder, self._report
        async with make_client(
            self._invocation, Target(folder.cluster.endpoints, "local"), timeout_s=REQUEST_S
        ) as client:
            await self._elect(client)
            writer = Writer(client, report, self._check, uuid.uuid4().hex)
            if self._commands:
                writer = SampleWriter(client, report, self._check, self._commands)
                report.reads_back = False
            half = DEMO_KEY_COUNT // 2
            await self._write(writer, range(half))
            self._print_step(
                f"writes 1 to {half} acknowledged (latency p50 {report.percentile_ms(0.5)} ms,"
                f" p99 {report.percentile_ms(0.99)} ms)"
            )
            killed = await self._fail_over(client, writer, half)
            await self._write(writer, range(half + 2, DEMO_KEY_COUNT))
            retried = f" ({report.unknown} retried after a lost response)" if report.unknown else ""
            self._print_step(f"writes {half + 1} to {DEMO_KEY_COUNT} acknowledged{retried}")
            if self._is_durable and killed not in self._alive:
                await self._restart(client, killed)
            if report.reads_back:
                await self._read_back(writer)
            await self._compare(client)

    def _check(self) -> None:
        check_alive(self._folder, self._alive)

    # --- steps --------------------------------------------------------------------------------------------------

    async def _elect(self, client: ClusterClient) -> None:
        folder, report = self._folder, self._report
        began = time.monotonic()
        for node in folder.cluster.nodes:
            folder.start(node, tied=self._is_tied)
            self._alive.append(node)
            self._invocation.out.note(f"  {node.id}  {folder.cluster.url(node)}  pid {node.pid}")
        served = await until_served(client, folder, self._alive, wait_s=self._step_s)
        report.first_leader = served.leader
        report.election_s = time.monotonic() - began
        self._print_step(f"{served.leader} is elected leader in term {served.term}")

    async def _write(self, writer: Writer, numbers: range) -> None:
        self._report.keys = DEMO_KEY_COUNT if self._report.reads_back else 0
        for number in numbers:
            await writer.write(number)

    async def _fail_over(self, client: ClusterClient, writer: Writer, number: int) -> LocalNode:
        """Kill the leader during write ``number``, and measure the failover with the next write. Returns the killed
        node."""
        folder, report = self._folder, self._report
        leader = folder.cluster.node(await self._leader(client))
        report.killed = leader.id
        report.killed_after = report.acknowledged
        self._print_step(f"kill -9 {leader.id} (the leader, pid {leader.pid}) while the client keeps writing")
        self._alive.remove(leader)
        loop = asyncio.get_running_loop()
        writing = asyncio.create_task(writer.write(number, is_timed=False))
        try:
            await asyncio.to_thread(folder.kill, leader)
            killed_at = loop.time()
            if len(self._alive) < len(folder.cluster.nodes) // 2 + 1:
                self._print_step(f"without {leader.id} there is no quorum: restarting it at once")
                await self._restart(client, leader)
            await writing
        finally:
            writing.cancel()
            await asyncio.gather(writing, return_exceptions=True)
        await writer.write(number + 1, is_timed=False)
        report.failover_s = writer.last_ack_at - killed_at
        # A follower may still report the killed node as leader. Ignore that answer unless the node was restarted.
        report.next_leader = await self._leader(client, not_this=None if leader in self._alive else leader.id)
        self._print_step(
            f"{report.next_leader} is the leader now; writes resume {report.failover_s:.2f} s after the kill"
        )
        return leader

    async def _leader(self, client: ClusterClient, *, not_this: str | None = None) -> str:
        """Wait for a leader. Raises: CliError if there is none in time."""
        deadline = time.monotonic() + self._step_s
        while time.monotonic() < deadline:
            self._check()
            try:
                status = await client.status()
            except RaftError:
                status = None
            if status is not None and status.leader not in (None, not_this):
                assert status.leader is not None  # for the type checker
                return status.leader
            await asyncio.sleep(DEMO_POLL_S)
        raise CliError("DEMO_FAILED", f"nobody led within {self._step_s:g} s")

    async def _restart(self, client: ClusterClient, node: LocalNode) -> None:
        folder, report = self._folder, self._report
        began = time.monotonic()
        folder.start(node, tied=self._is_tied)
        self._alive.append(node)
        await until_answers(client, folder, node, wait_s=self._step_s)
        report.is_restarted = True
        deadline = began + self._step_s
        while True:
            answers = await self._answers(client, digest=False)
            goal = max(answer.committed or 0 for answer in answers)
            own = next(answer for answer in answers if answer.id == node.id)
            if goal and (own.applied or 0) >= goal:
                break
            self._check()
            if time.monotonic() >= deadline:
                raise CliError(
                    "DEMO_FAILED",
                    f"{node.id} has applied {own.applied} of {goal} after {self._step_s:g} s of catching up",
                )
            await asyncio.sleep(DEMO_POLL_S)
        report.catch_up_s = time.monotonic() - began
        self._print_step(f"restarted {node.id}; it catches up with the others in {report.catch_up_s:.2f} s")

    async def _read_back(self, writer: Writer) -> None:
        report = self._report
        report.lost = await writer.missing()
        kept = report.acknowledged - len(report.lost)
        self._print_step(f"read back: {kept} of {report.acknowledged} acknowledged writes are present")
        if report.lost:
            raise CliError(
                "DEMO_FAILED",
                f"{len(report.lost)} acknowledged writes are missing: {', '.join(report.lost[:5])}",
                hint="this must not happen: please report it with the folder and the logs",
            )
        if report.acknowledged != DEMO_KEY_COUNT:
            raise CliError("DEMO_FAILED", f"{report.acknowledged} of {DEMO_KEY_COUNT} writes were acknowledged")

    async def _compare(self, client: ClusterClient) -> None:
        """Check that all running nodes have the same state at the same applied index."""
        report = self._report
        deadline = time.monotonic() + self._step_s
        while True:
            self._check()
            answers = await self._answers(client, digest=True)
            report.digests = {answer.id: answer.digest for answer in answers}
            indexes = {answer.applied for answer in answers}
            if len(answers) == len(self._alive) and len(indexes) == 1:
                report.digest_index = indexes.pop()
                break
            if time.monotonic() >= deadline:
                raise CliError(
                    "DEMO_FAILED", f"the nodes did not come to one applied index: {sorted(map(str, indexes))}"
                )
            await asyncio.sleep(DEMO_POLL_S)
        if not any(report.digests.values()):
            raise CliError("DEMO_FAILED", "the state machine gives no digest, so the nodes' states cannot be compared")
        if not report.digests_equal:
            raise CliError("DEMO_FAILED", f"the nodes differ at index {report.digest_index}: {report.digests}")
        nodes = "1 node has this" if len(answers) == 1 else f"{len(answers)} nodes have the same"
        digest = str(answers[0].digest)[:DIGEST_DIGITS]
        self._print_step(f"{nodes} state at log index {report.digest_index} (hash {digest})")

    async def _answers(self, client: ClusterClient, *, digest: bool) -> list[NodeStatus]:
        """The status of all running nodes that answer."""

        async def ask(node: LocalNode) -> NodeStatus | None:
            try:
                return await client.status_of(self._folder.cluster.url(node), digest=digest)
            except RaftError:
                return None

        answers = await asyncio.gather(*(ask(node) for node in self._alive))
        return [answer for answer in answers if answer is not None]
