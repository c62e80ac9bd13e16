"""Finds the first members of a new cluster at seed addresses, for ``raftkit cluster init --discover``."""

import asyncio
import time
from collections.abc import Callable, Sequence

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.shell_hints import for_shell
from raftkit_core.admin.client import ClusterClient
from raftkit_core.admin.member_address import is_about_ca
from raftkit_core.errors import ConfigError, RaftError
from raftkit_core.types.autopilot import DiscoveredNode
from raftkit_core.types.membership import Node

DISCOVERY_POLL_S = 0.5
POLL_FACTOR_MAX = 8
"""While nothing changes, the pause doubles up to this multiple, because every request is a line in the audit log."""


class Discovery:
    """Looks for exactly ``expected`` empty nodes at ``seeds``. All attempts together may take ``wait_s`` seconds.

    ``withheld`` is the option that would add the CA and the token of the cluster in use, if they are not used.
    """

    def __init__(
        self, seeds: Sequence[str], expected: int, wait_s: float, report: Callable[[str], None], withheld: str | None
    ) -> None:
        self._seeds = seeds
        self._expected = expected
        self._wait_s = wait_s
        self._deadline = time.monotonic() + wait_s
        self._report = report
        self._withheld = withheld
        self._reported: str | None = None
        self._factor = 1

    async def members(self, client: ClusterClient) -> dict[str, Node]:
        """Wait until every address of the seeds answers, and they belong to exactly the expected number of nodes.

        Raises: CliError if a node has a trace of a cluster, or when the time is up; ConfigError.
        """
        while True:
            try:
                found = [each for seed in self._seeds for each in await client.discover(seed)]
            except RaftError as error:
                if not error.retryable:  # the nodes may still be starting
                    raise
                await self.pause_after(error)
                continue
            members = _pristine_members(found)
            if len(members) > self._expected:
                raise ConfigError(
                    f"no cluster was bootstrapped: found {len(members)} nodes ({', '.join(members)}),"
                    f" but --expect is {self._expected}",
                    hint="correct --discover or --expect, or start the other nodes after the cluster is bootstrapped",
                )
            errors = [f"{each.address}: {each.error}" for each in found if each.error is not None]
            if len(members) == self._expected and not errors:
                return members
            names = f" ({', '.join(members)})" if members else ""
            obstacle = "; ".join([f"found {len(members)} of {self._expected} nodes{names}", *errors])
            await self._pause(obstacle, "start the missing nodes, or correct --discover and --expect")

    async def pause_after(self, error: RaftError) -> None:
        """Report a failed request, and pause before the next attempt. Raises: CliError when the time is up."""
        if not is_about_ca(error.hint):
            await self._pause(error.message, "start the nodes, or name one of them: -e URL")
            return
        hint = for_shell(error.hint or "")
        if self._withheld is not None:
            hint = f"{hint}; or use the CA and the token of the cluster in use: {self._withheld}"
        # Waiting seldom helps here, so say what to do at once.
        await self._pause(error.message, hint, reports_hint=True)

    async def _pause(self, obstacle: str, hint: str | None, *, reports_hint: bool = False) -> None:
        if time.monotonic() >= self._deadline:
            raise CliError("TIMEOUT", f"no cluster was bootstrapped within {self._wait_s:g} s: {obstacle}", hint=hint)
        if obstacle != self._reported:
            self._report(f"waiting: {obstacle}" + (f"; {hint}" if reports_hint else ""))
            self._reported = obstacle
            self._factor = 1
        await asyncio.sleep(min(DISCOVERY_POLL_S * self._factor, self._deadline - time.monotonic()))
        self._factor = min(2 * self._factor, POLL_FACTOR_MAX)


def _pristine_members(found: Sequence[DiscoveredNode]) -> dict[str, Node]:
    """Return the nodes that answered, by id. A node may answer at several addresses. Raises: CliError, ConfigError."""
    if traces := sorted({each.trace for each in found if each.trace is not None}):
        raise CliError(
            "ALREADY_INITIALIZED",
            f"no cluster was bootstrapped, because one exists or existed: {'; '.join(traces)}",
            hint="a cluster is bootstrapped only once, and further nodes join it; look at it: raftkit status",
        )
    members: dict[str, Node] = {}
    for each in found:
        if each.id is None or each.node is None or each.error is not None:
            continue
        if members.setdefault(each.id, each.node) != each.node:
            raise ConfigError(
                f"two nodes have the id {each.id}: at {members[each.id].peer} and at {each.node.peer}",
                hint="give each node an id of its own",
            )
        if each.node.tags.get("vote") == "never":
            raise ConfigError(
                f"{each.id} has the tag vote=never, but the first members are voters",
                hint="start read replicas after the cluster is bootstrapped",
            )
    return dict(sorted(members.items()))
