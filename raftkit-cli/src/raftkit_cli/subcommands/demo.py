"""``raftkit demo``: kills the leader of a real cluster and checks that no acknowledged write is lost."""

import asyncio
import contextlib
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import click

from raftkit_cli.cluster.layout import STATE_FILE, ClusterFolder, LocalCluster, free_ports
from raftkit_cli.demo.report import Report
from raftkit_cli.demo.scenario import Scenario
from raftkit_cli.invocation.contexts import remember_local
from raftkit_cli.invocation.failures import CliError, Terminated
from raftkit_cli.invocation.options import Duration, Invocation, Subcommand, pass_invocation
from raftkit_cli.invocation.output import wrapped
from raftkit_cli.invocation.paths import GivenPath
from raftkit_cli.invocation.plugins import check_schemes, has_keys
from raftkit_cli.plugins.samples import read_commands
from raftkit_core.defaults import DEFAULT_STORAGE
from raftkit_core.util.shell_words import shell_word

DEMO_CONTEXT = "demo"
TAIL_LINES = 12


@click.command(cls=Subcommand, name="demo")
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="How many nodes, at most 9.")
@click.option(
    "--storage",
    metavar="SCHEME:",
    default="segments:",
    show_default=True,
    help="Where logs live; {id} in a URL stands for the node. With memory: the dead node stays dead.",
)
@click.option("--network", metavar="SCHEME:", default="http:", show_default=True, help="How nodes talk.")
@click.option(
    "--state-machine",
    metavar="NAME",
    default="kv",
    show_default=True,
    help="As for node run; {id} stands for the node.",
)
@click.option(
    "--commands",
    "commands_file",
    metavar="FILE",
    type=GivenPath(path_type=Path, dir_okay=False, exists=True),
    help="What to write instead of keys: JSON, one command on each line.",
)
@click.option(
    "--keep",
    metavar="DIR",
    type=GivenPath(path_type=Path, file_okay=False),
    help="Put the data into DIR, and leave the cluster running after a PASS.",
)
@click.option("--deadline", type=Duration(), default="60s", show_default=True, help="FAIL after this long.")
@pass_invocation
def demo(
    invocation: Invocation,
    nodes: int,
    storage: str,
    network: str,
    state_machine: str,
    commands_file: Path | None,
    keep: Path | None,
    deadline: float,
) -> None:
    """Kill the leader of a real cluster and lose nothing.

    Starts real processes with durable storage, elects a leader, writes 200 keys, kills the leader with kill -9
    half-way, keeps writing through the failover, restarts the dead node, reads everything back and compares the state
    of all nodes. PASS (exit 0) only if no acknowledged write is missing; FAIL is exit 5.

    A state machine without keys needs --commands. Their effects are not read back: PASS then means that all nodes, the
    restarted one too, have the same state.

    \b
    raftkit demo
    raftkit demo --nodes 5 --keep cluster
    """
    is_durable = storage.partition(":")[0] != "memory"
    if not is_durable and nodes - 1 < nodes // 2 + 1:
        raise click.UsageError(
            f"with memory: storage the killed leader stays dead, and {nodes - 1} of {nodes} nodes are not a quorum: "
            "use at least --nodes 3"
        )
    serves_clients = check_schemes(invocation, storage=storage, network=network)
    commands = [] if commands_file is None else read_commands(commands_file)
    if not has_keys(invocation, state_machine) and not commands:
        raise CliError(
            "USAGE",
            f"the state machine {state_machine} has no keys, so the demo needs commands to write",
            hint="add --commands FILE, with one JSON command on each line, as POST /v1/write takes them",
        )
    path = _prepare(keep)
    cluster = LocalCluster.plan(
        cluster="demo",
        count=nodes,
        ports=free_ports(nodes),
        storage=_storage_url(storage),
        network=network,
        state_machine=state_machine,
        serves_clients=serves_clients,
    )
    folder = ClusterFolder(path, cluster)
    report = Report(nodes=nodes, storage=storage, network=network, state_machine=state_machine)
    report.directory = None if keep is None else str(path)
    began = time.monotonic()

    def tell(text: str) -> None:
        invocation.out.note(f"[{time.monotonic() - began:5.2f}s] {text}")

    parts = f"storage: {storage.removesuffix(':')}, network: {cluster.scheme}, state machine: {state_machine}"
    invocation.out.note(wrapped(f"Starting {nodes} node{'s' * (nodes > 1)} ({parts})", sys.stderr))
    scenario = Scenario(
        invocation,
        folder,
        report,
        tell,
        is_durable=is_durable,
        is_tied=keep is None,
        deadline_s=deadline,
        commands=commands,
    )
    is_passed = is_failed = False
    try:
        asyncio.run(_within(scenario, deadline))
        is_passed = True
    except Exception as error:
        is_failed = True
        report.seconds = time.monotonic() - began
        raise _failed(folder, report, error) from error
    finally:
        if is_passed and keep is not None:
            folder.release()
        else:
            folder.kill_all()
        if keep is None and not is_failed:
            shutil.rmtree(path, ignore_errors=True)
    report.seconds = time.monotonic() - began
    if keep is not None:
        report.endpoints = cluster.endpoints
        remember_local(invocation.out, DEMO_CONTEXT, endpoints=cluster.endpoints, directory=path)
    _pass(invocation, folder, report, is_kept=keep is not None)


def _prepare(keep: Path | None) -> Path:
    if keep is None:
        return Path(tempfile.mkdtemp(prefix="raftkit-demo-"))
    path = keep.absolute()
    try:
        path.mkdir(parents=True, exist_ok=True)
        is_empty = not any(path.iterdir())
    except OSError as error:
        raise CliError("CONFIG", f"{path} cannot be used: {error}", hint="choose another --keep DIR") from error
    if not is_empty:
        what = "holds a cluster already" if (path / STATE_FILE).exists() else "is not empty"
        raise CliError(
            "CONFIG",
            f"{path} {what}",
            hint=f"choose another --keep DIR;"
            f" a cluster there is started with raftkit local up --dir {shell_word(path)}",
        )
    return path


def _storage_url(text: str) -> str:
    """A bare scheme, such as ``sqlite:``, means a log in each node's folder. A complete URL is returned unchanged."""
    scheme, _, rest = text.partition(":")
    if rest or scheme == "memory":
        return text if rest else "memory:"
    return DEFAULT_STORAGE if scheme == "segments" else f"{scheme}:raft.db"


async def _within(scenario: Scenario, deadline_s: float) -> None:
    """Run with a deadline. SIGTERM cancels the run, so that it cleans up."""
    with _sigterm_cancels() as was_terminated:
        try:
            async with asyncio.timeout(deadline_s):
                await scenario.run()
        except asyncio.CancelledError:
            if was_terminated():
                raise Terminated from None
            raise
        except TimeoutError as error:
            raise CliError("DEMO_FAILED", f"not done within {deadline_s:g} s", hint="try --deadline 120s") from error


@contextlib.contextmanager
def _sigterm_cancels() -> Iterator[Callable[[], bool]]:
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    seen: list[bool] = []

    def cancel() -> None:
        seen.append(True)
        if task is not None:
            task.cancel()

    try:
        loop.add_signal_handler(signal.SIGTERM, cancel)
    except NotImplementedError, RuntimeError, ValueError:  # Windows, or not the main thread
        yield lambda: False
        return
    try:
        yield lambda: bool(seen)
    finally:
        loop.remove_signal_handler(signal.SIGTERM)


def _failed(folder: ClusterFolder, report: Report, error: Exception) -> CliError:
    """The error for a failed run, with its results and the end of the nodes' logs."""
    report.logs = {node.id: folder.log_tail(node, TAIL_LINES) for node in folder.cluster.nodes}
    dead = [node.id for node in folder.cluster.nodes if node.id != report.killed and folder.state(node) == "gone"]
    told = [node_id for node_id in report.logs if node_id in dead] or list(report.logs)
    tails = "\n".join(f"{node_id}: {line}" for node_id in told for line in report.logs[node_id][-TAIL_LINES:])
    message = (
        error.message
        if isinstance(error, CliError) or hasattr(error, "message")
        else f"{type(error).__name__}: {error}"
    )
    lost = f"{len(report.lost)} of {report.acknowledged} acknowledged writes are missing. "
    return CliError(
        "DEMO_FAILED",
        f"FAIL  {message}\n{lost if report.reads_back else ''}Last lines of the logs:\n{tails}",
        hint=f"read the whole logs, which stay with the data in {folder.path}",
        data=report.as_data(),
    )


def _pass(invocation: Invocation, folder: ClusterFolder, report: Report, *, is_kept: bool) -> None:
    out = invocation.out

    def human() -> None:
        verdict = out.style("PASS", "green")
        found = f"{len(report.lost)} lost" if report.reads_back else "equal states"
        out.line(
            f"{verdict}  {report.acknowledged} writes acknowledged, {found}; "
            f"failover {report.failover_s or 0:.2f} s, total {report.seconds:.1f} s"
        )
        if is_kept:
            out.line(f"The cluster is still running in {folder.path}:")
            out.line("   raftkit status" + ("          raftkit kv put hello world" if report.reads_back else ""))
            out.line(f"   raftkit local kill {report.next_leader}   raftkit local down")

    out.result("demo", report.as_data(), human)
