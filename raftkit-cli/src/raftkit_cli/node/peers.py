"""Asks a node's peers, with the node's own transport and certificates, whether the cluster serves without it."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.node.settings import NodeSettings
from raftkit_core.clock import SystemClock
from raftkit_core.errors import RaftError
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.services.damage.rejoin import QuorumAnswer, ask_for_quorum
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.autopilot import AnnounceResponse
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.soundness import save_memory_advice

ASK_AGAIN_SECONDS = 0.5
UNCHANGED = "nothing was changed: "
SILENT_PEER_SECONDS = 2.0
ELECTION_SECONDS_MAX = 10.0


def manual_steps(settings: NodeSettings) -> str:
    """The hint for the cases that ``raftkit node rejoin`` cannot handle."""
    return (
        f"if raftkit status shows a majority of the voters without {settings.node_id}, do it by hand: stop the node,"
        f" run raftkit storage erase, move {settings.data_dir} and its other files away, and start it"
    )


@asynccontextmanager
async def peers_of(settings: NodeSettings) -> AsyncIterator[Peers]:
    """Listens on no port. Raises: CliError if the transport cannot ask; ConfigError, PluginError."""
    context = AdapterContext(
        settings.node_id,
        clock=SystemClock(),
        cluster=settings.config.cluster,
        group=settings.group,
        data_dir=settings.data_dir,
        security=settings.security,
    )
    context.secrets = settings.read_secrets()
    network = settings.plugins.network(settings.network, context)
    try:
        if getattr(type(network), "announce", RaftNetworkFactory.announce) is RaftNetworkFactory.announce:
            message = f"{UNCHANGED}the transport {type(network).__name__} cannot ask the other nodes"
            raise CliError("CONFIG", message, hint=manual_steps(settings))
        yield Peers(settings, network)
    finally:
        await network.close()


class Survey(NamedTuple):
    """The peers' leader, and what the last round of questions has found."""

    leader: str | None
    answer: QuorumAnswer


class Peers:
    def __init__(self, settings: NodeSettings, network: RaftNetworkFactory) -> None:
        self._settings = settings
        self._network = network
        self._id = settings.node_id
        self._timeout = max(settings.config.election_timeout_max_ms / 1000, 1.0)

    async def own_response(self) -> AnnounceResponse | None:
        """What the node itself answers at its address; None if it does not."""
        answer = await self._ask([], [self._network.advertised().peer], None)
        return next((each for each in answer.responses if each.node_id == self._id), None)

    async def find_leader(self, seeds: Sequence[str], known: Sequence[str]) -> Survey:
        """Wait long enough for a leader without a quorum to step down, and for peers without a leader to elect one.
        This commits nothing."""
        now = asyncio.get_running_loop().time
        election = min(3 * self._timeout, ELECTION_SECONDS_MAX)
        began = last_led = now()
        me = self._identity(None)
        leader = None
        while True:
            answer = await ask_for_quorum(self._network, seeds, known, me, SILENT_PEER_SECONDS / 3, commits=False)
            members = answer.members
            if members:
                leader = next((each.leader for each in members if each.leader is not None), None)
            if leader is not None:
                last_led = now()
            if not members or now() >= (last_led if leader is None else began) + election:
                return Survey(leader, answer)
            await asyncio.sleep(ASK_AGAIN_SECONDS)

    async def confirm_quorum(
        self, seeds: Sequence[str], known: Sequence[str], cluster_id: str | None, patience_s: float, *, is_running: bool
    ) -> bool:
        """Wait until a leader has committed an entry without the node, and return whether autopilot is on.

        Raises: CliError.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + patience_s
        known = [self._network.advertised().peer, *known] if is_running else known
        while (answer := await self._ask(seeds, known, cluster_id)).doubt is not None:
            if now() >= deadline:
                raise self._refusal(answer, is_running)
            await asyncio.sleep(ASK_AGAIN_SECONDS)
        return answer.is_autopilot_on

    async def _ask(self, seeds: Sequence[str], known: Sequence[str], cluster_id: str | None) -> QuorumAnswer:
        return await ask_for_quorum(self._network, seeds, known, self._identity(cluster_id), self._timeout)

    def _identity(self, cluster_id: str | None) -> StoreIdentity:
        return StoreIdentity(self._id, "0" * 32, self._settings.config.cluster, self._settings.group, cluster_id)

    def _refusal(self, answer: QuorumAnswer, is_running: bool) -> CliError:
        message = f"nothing was changed, because {self._id} may have the only copy of some writes: {answer.doubt}"
        by_hand = manual_steps(self._settings)
        others = [each for each in answer.responses if each.node_id != self._id]
        if others and all(each.refusal is not None for each in others):
            return CliError("IDENTITY", message, hint=f"check --cluster, --group and the addresses; {by_hand}")
        if answer.has_unsure_voters:
            return CliError("NO_QUORUM", message, hint="replace one node at a time, and wait until it votes again")
        hint = "start or repair the other nodes, and let emptied ones rejoin first, as raftkit status says"
        hint += "; with only two voters, first add a third: raftkit member promote NODE"
        if not others:
            errors = (f"; {at}: {each.message}" for at, each in answer.outcomes.items() if isinstance(each, RaftError))
            message += "".join(errors)
            hint = "start the other nodes, or give the address of one: -e URL"
        if is_running:
            hint += f"; {save_memory_advice(self._id)}"
        lost = "if a majority has lost its data for good: raftkit recover; if no node has any: raftkit snapshot restore"
        return CliError("NO_QUORUM", message, hint=f"{hint}; {lost}")
