"""A real Redis for nodes in virtual time. Its connections block, so no time passes while the server works."""

import _socket
import asyncio
import subprocess
import time
from contextlib import contextmanager

import hiredis
from redis import exceptions

from raftkit_redis import link

PLACE = "///redis.sock"
"""Follows the scheme in a URL. Any path leads to the server of the run."""


@contextmanager
def redis_in(folder):
    path = folder / "redis.sock"
    settings = ["--port", "0", "--unixsocket", path, "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    link.UnixDomainSocketConnection = lambda **options: _Connection(path)
    with subprocess.Popen(["redis-server", *settings], cwd=folder, stdout=subprocess.DEVNULL) as server:
        try:
            while not path.exists():  # the run's alarm ends this
                time.sleep(0.002)
            yield
        finally:
            server.kill()


def _error(text):
    return (exceptions.NoScriptError if text.startswith("NOSCRIPT") else exceptions.ResponseError)(text)


class _Connection:
    is_connected = False

    def __init__(self, path):
        self._path = path
        self._socket = _socket.socket(_socket.AF_UNIX)  # socket.socket is simulated
        self._responses = hiredis.Reader(replyError=_error)

    async def connect(self):
        self._socket.connect(str(self._path))
        self.is_connected = True

    async def disconnect(self, nowait):
        self.is_connected = False
        self._socket.close()

    async def can_read(self):
        return False

    async def send_packed_command(self, pieces, check_health):
        for piece in pieces:
            self._socket.sendall(piece)
        await asyncio.sleep(0.0001)

    async def read_response(self):
        while (response := self._responses.gets()) is False:
            self._responses.feed(self._socket.recv(65536))
        if isinstance(response, Exception):
            raise response
        return response
