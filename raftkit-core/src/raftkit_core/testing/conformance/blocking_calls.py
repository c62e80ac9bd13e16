"""Finds calls that block the event loop. It looks at what is called, not at a clock, so load cannot mislead it."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest


def _waits_for_a_peer(sock: socket.socket, *_: Any, **__: Any) -> bool:
    return sock.gettimeout() != 0 and sock.type == socket.SOCK_STREAM and sock.family.name.startswith("AF_INET")


def _resolves(host: object = None, *_: Any, **__: Any) -> bool:
    return host == "localhost"


@contextmanager
def no_blocking_calls() -> Iterator[None]:
    """Fail at the end of the block if this thread has slept, resolved ``localhost`` or used a blocking TCP socket.

    Meanwhile ``localhost`` stands for 127.0.0.1 alone, where the ports of the cases are.
    """
    thread = threading.get_ident()
    found = set[str]()
    resolve = socket.getaddrinfo

    def watch(owner: Any, name: str, blocks: Callable[..., bool]) -> None:
        real = getattr(owner, name)

        def watched(*arguments: Any, **options: Any) -> Any:
            if threading.get_ident() == thread and blocks(*arguments, **options):
                found.add(f"{owner.__name__}.{name}")
            return real(*arguments, **options)

        patch.setattr(owner, name, watched)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            socket, "getaddrinfo", lambda host, *a, **k: resolve("127.0.0.1" if _resolves(host) else host, *a, **k)
        )
        for name in ("connect", "connect_ex", "sendall"):
            watch(socket.socket, name, _waits_for_a_peer)
        for name in ("getaddrinfo", "gethostbyname"):
            watch(socket, name, _resolves)
        watch(time, "sleep", lambda seconds: seconds >= 0.01)
        yield
    assert not found, f"T4: the event loop is blocked by {', '.join(sorted(found))}"
