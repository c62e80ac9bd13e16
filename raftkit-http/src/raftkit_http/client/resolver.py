"""Resolves the host names of a client, so that a slow name server delays only the calls that need it."""

import asyncio
import socket
import threading
from concurrent.futures import Future

from aiohttp.abc import AbstractResolver, ResolveResult


class DetachedResolver(AbstractResolver):
    """Gives each lookup a daemon thread. In the event loop's executor, a lookup would queue behind the program's work,
    and the end of the loop would wait for it. aiohttp runs at most one lookup for each endpoint at a time."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        found: Future[list[ResolveResult]] = Future()
        found.set_running_or_notify_cancel()

        def work() -> None:
            try:
                found.set_result(_look_up(host, port, family))
            except OSError as error:
                found.set_exception(error)
            except UnicodeError:
                found.set_exception(socket.gaierror(socket.EAI_NONAME, "this is not a valid host name"))

        try:
            threading.Thread(target=work, name="raftkit-resolver", daemon=True).start()
        except RuntimeError:  # no thread is left, or the interpreter is finalizing
            work()
        return await asyncio.wrap_future(found)

    async def close(self) -> None:
        pass


def _look_up(host: str, port: int, family: socket.AddressFamily) -> list[ResolveResult]:
    results = []
    for found_family, _, proto, _, address in socket.getaddrinfo(host, port, family, socket.SOCK_STREAM):
        ip = f"{address[0]}%{address[3]}" if len(address) == 4 and address[3] else str(address[0])
        flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        results.append(ResolveResult(hostname=host, host=ip, port=port, family=found_family, proto=proto, flags=flags))
    return results
