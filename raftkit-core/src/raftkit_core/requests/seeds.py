"""Sends a probe to every node that a list of seed addresses stands for."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence

from raftkit_core.errors import RaftError, RPCTimeout, Unreachable
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.types.autopilot import AnnounceResponse
from raftkit_core.util.timeouts import within

log = logging.getLogger("raftkit.runtime")

PROBED_ADDRESSES_MAX = 64
"""Most addresses that are probed at once."""


async def probe_seeds(
    network: RaftNetworkFactory,
    seeds: Sequence[str],
    known: Iterable[str],
    send: Callable[[str], Awaitable[AnnounceResponse]],
    timeout: float,
) -> dict[str, AnnounceResponse | RaftError]:
    """Resolve ``seeds``, and call ``send`` with their addresses and the ``known`` ones. Returns the outcomes by
    address."""
    outcomes: dict[str, AnnounceResponse | RaftError] = {}
    addresses = list(known)

    async def resolve(seed: str) -> None:
        try:
            addresses.extend(await call_transport(network.resolve(seed), 2 * timeout, f"resolving {seed}"))
        except RaftError as error:
            outcomes[seed] = error

    async def probe(address: str) -> None:
        try:
            outcomes[address] = await send(address)
        except RaftError as error:
            outcomes[address] = error

    await asyncio.gather(*map(resolve, seeds))
    await asyncio.gather(*map(probe, list(dict.fromkeys(addresses))[:PROBED_ADDRESSES_MAX]))
    return dict(sorted(outcomes.items()))


async def call_transport[T](call: Awaitable[T], timeout: float, what: str) -> T:
    """Await a call of the transport, which may be a faulty plugin. Raises: RaftError."""
    try:
        return await within(call, timeout, what)
    except TimeoutError as error:
        raise RPCTimeout(str(error)) from error
    except RaftError:
        raise
    except Exception as error:
        log.debug("%s failed", what, exc_info=error)
        raise Unreachable(f"{what} failed: {type(error).__name__}: {error}") from error
