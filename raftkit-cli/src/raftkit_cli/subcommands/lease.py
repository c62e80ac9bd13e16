"""``raftkit lease``: grants, renews, shows and revokes the leases of keys."""

import asyncio
import sys

import click

from raftkit_cli.invocation.options import LEASE_ID, Duration, Invocation, SubcommandGroup, pass_invocation
from raftkit_cli.invocation.output import human_bytes, human_ms, printable
from raftkit_cli.remote.client import FOREVER_S, with_client
from raftkit_cli.remote.key_ranges import record_calls
from raftkit_core.admin.client import ClusterClient
from raftkit_core.errors import RaftError
from raftkit_core.types.keys import LeaseStatus

KEEPALIVE_RETRY_S = 0.5
"""The longest pause before a keep-alive that has failed is sent again."""

_id = click.argument("lease_id", metavar="ID", type=LEASE_ID)


@click.group(cls=SubcommandGroup, name="lease", no_args_is_help=True)
def lease() -> None:
    """Let groups of keys expire together.

    When a lease ends, the keys that were put with it are deleted.

    \b
    raftkit lease grant 30s              # prints an id, such as 7031
    raftkit kv put web/1 up --lease 7031
    raftkit lease keep-alive 7031
    """


@lease.command("grant")
@click.argument("ttl", type=Duration())
@pass_invocation
def grant(invocation: Invocation, ttl: float) -> None:
    """Create a lease, and print its id.

    The lease ends when the time TTL has passed since its last keep-alive.

    \b
    raftkit lease grant 30s
    """
    granted = with_client(invocation, lambda client: record_calls(client).lease_grant(ttl), changes="the grant")
    data = {"id": granted.id, "ttl_ms": granted.ttl_ms}
    invocation.out.result("lease.grant", data, lambda: invocation.out.line(str(granted.id)))


@lease.command("keep-alive")
@_id
@click.option("--once", is_flag=True, help="Renew it once, and end.")
@pass_invocation
def keep_alive(invocation: Invocation, lease_id: int, once: bool) -> None:
    """Renew a lease again and again, until interrupted.

    After the first renewal, the command survives failures of nodes and of the network. With --json each renewal is a
    document on a line of its own. Exit 3 if the lease has ended.

    \b
    raftkit lease keep-alive 7031
    raftkit lease keep-alive 7031 --once
    """
    out = invocation.out

    def show(status: LeaseStatus) -> None:
        text = f"lease {status.id} lasts {human_ms(status.remaining_ms)} more"
        out.streamed("lease.keep-alive", _fields(status), lambda: out.line(text))

    async def work(client: ClusterClient) -> None:
        calls = record_calls(client)
        show(status := await calls.lease_keep_alive(lease_id))
        pause = interval = status.ttl_ms / 3000
        while not once:
            await asyncio.sleep(pause)
            try:
                show(
                    await calls.lease_keep_alive(
                        lease_id, timeout=min(invocation.timeout_s, max(interval, KEEPALIVE_RETRY_S))
                    )
                )
                pause = interval
            except RaftError as error:
                if not error.retryable and error.outcome != "unknown":
                    raise
                out.note(f"not renewed, trying again: {error.message}")
                pause = min(interval, KEEPALIVE_RETRY_S)

    invocation.is_endless = not once
    with_client(invocation, work, limit_s=None if once else FOREVER_S)


@lease.command("show")
@_id
@pass_invocation
def show(invocation: Invocation, lease_id: int) -> None:
    """Show the remaining time and the keys of a lease.

    Exit 3 if it has ended.

    \b
    raftkit lease show 7031
    """
    status = with_client(invocation, lambda client: record_calls(client).lease_status(lease_id, keys=True))

    def human() -> None:
        invocation.out.line(f"lease {status.id}: {human_ms(status.remaining_ms)} of {human_ms(status.ttl_ms)} left")
        for key in status.keys:
            invocation.out.line(printable(key))

    invocation.out.result("lease.show", _fields(status) | {"keys": list(status.keys)}, human)


@lease.command("list")
@click.option("--limit", type=click.IntRange(min=1), default=None, metavar="N", help="At most N leases. [default: all]")
@pass_invocation
def list_leases(invocation: Invocation, limit: int | None) -> None:
    """List the leases, oldest first.

    Each key that was put with --ttl has one of its own.

    \b
    raftkit lease list --limit 20
    """
    found = with_client(
        invocation, lambda client: record_calls(client).lease_list(limit=limit or sys.maxsize), limit_s=FOREVER_S
    )
    leases = [
        {"id": each.id, "ttl_ms": each.ttl_ms, "key_count": each.key_count, "size_bytes": each.size_bytes}
        for each in found
    ]

    def human() -> None:
        rows = [
            (str(each.id), human_ms(each.ttl_ms), str(each.key_count), human_bytes(each.size_bytes)) for each in found
        ]
        invocation.out.table(("ID", "TTL", "KEYS", "SIZE"), rows)

    invocation.out.result("lease.list", {"leases": leases}, human)


@lease.command("revoke")
@_id
@pass_invocation
def revoke(invocation: Invocation, lease_id: int) -> None:
    """End a lease now, and delete its keys.

    Exit 3 if it has ended already.

    \b
    raftkit lease revoke 7031
    """
    result = with_client(
        invocation, lambda client: record_calls(client).lease_revoke(lease_id), changes="the revocation"
    )
    data = {"id": lease_id, "revision": result.revision, "deleted": result.deleted}
    text = f"ok  revision {result.revision}, keys deleted: {result.deleted}"
    invocation.out.result("lease.revoke", data, lambda: invocation.out.line(text))


def _fields(status: LeaseStatus) -> dict[str, object]:
    return {"id": status.id, "ttl_ms": status.ttl_ms, "remaining_ms": status.remaining_ms}
