"""``raftkit session``: find the process that holds a lock, and evict it."""

import click
import msgspec

from raftkit_cli.invocation.endpoints import resolve
from raftkit_cli.invocation.options import Invocation, SubcommandGroup, pass_invocation
from raftkit_cli.invocation.output import human_ms, printable
from raftkit_cli.remote.client import with_client
from raftkit_cli.remote.cluster_status import freshest_address
from raftkit_cli.remote.holders import process_cells
from raftkit_core.admin.client import SESSIONS_SHOWN, ClusterClient
from raftkit_core.admin.status import SessionsStatus
from raftkit_core.types.session import MAX_SERIAL


@click.group(cls=SubcommandGroup, name="session", no_args_is_help=True)
def session() -> None:
    """List client sessions, or evict one with its locks.

    \b
    raftkit session list
    raftkit session close 12
    """


@session.command("list")
@pass_invocation
def list_sessions(invocation: Invocation) -> None:
    """Show each open session with its process and its locks.

    \b
    raftkit session list
    """

    async def work(client: ClusterClient) -> SessionsStatus:
        address = await freshest_address(client, resolve(invocation).endpoints, invocation.out.warn)
        found = page = await client.list_sessions(address=address)
        while len(page.sessions) == SESSIONS_SHOWN:
            page = await client.list_sessions(after=page.sessions[-1].id, address=address)
            found.sessions.extend(page.sessions)
        return found

    found = with_client(invocation, work, limit_s=max(60.0, invocation.timeout_s))
    out = invocation.out
    headers = ("SESSION", "STATE", "HOST", "PID", "AGE", "TTL", "HOLDS", "WAITS FOR")
    rows = [
        (
            str(each.id),
            "evicted" if each.evicted else "open",
            *process_cells(each),
            human_ms(each.ttl_ms),
            _names(each.holds, each.held),
            _names(each.waits_for, each.waiting),
        )
        for each in found.sessions
    ]
    out.result(
        "session.list",
        msgspec.to_builtins(found),
        lambda: out.table(headers, rows, spare=("TTL",)) if rows else out.line("no session is open"),
    )


def _names(first: list[str], count: int) -> str:
    return printable(", ".join(first) or "-") + (f" +{count - len(first)}" if count > len(first) else "")


@session.command("close")
@click.argument("number", metavar="SESSION", type=click.IntRange(1, MAX_SERIAL - 1))
@pass_invocation
def close(invocation: Invocation, number: int) -> None:
    """Evict a session, so that its locks become free.

    SESSION is a number from raftkit session list or raftkit lock list. The cluster no longer renews the session, and
    its client is told that it has lost its locks. They become free when the time to live is over, so that the client
    can stop first. Needs the role admin.

    \b
    raftkit session close 12
    """
    ttl = with_client(
        invocation,
        lambda client: client.evict_session(number),
        changes="the eviction",
        hint="see: raftkit session list",
    )
    invocation.out.result(
        "session.close",
        {"id": number, "ttl_ms": round(ttl * 1000)},
        lambda: invocation.out.line(f"session {number} is evicted; its locks are free within {ttl:g} s"),
    )
