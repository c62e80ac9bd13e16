"""Runs real Redis servers for tests. Each server has its own port and folder, and is stopped by its pid."""

import os
import re
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

from raftkit_core.testing.ports import free_ports

STRICT = {"appendonly": "yes", "appendfsync": "always"}
NO_SERVER = "needs redis-server or valkey-server on PATH"
"""The reason of every test that skips without a server; the summary of a run counts them."""


def find_binaries() -> dict[str, Path]:
    """Every different Redis or Valkey server on PATH, by a name such as ``redis-7.0.15``."""
    found: dict[str, Path] = {}
    for folder in os.get_exec_path():
        for kind in ("valkey", "redis"):
            binary = shutil.which(f"{kind}-server", path=folder)
            if binary is None or Path(binary).resolve() in {known.resolve() for known in found.values()}:
                continue  # Valkey may install redis-server as a link to itself
            said = subprocess.run([binary, "--version"], capture_output=True, text=True, timeout=60).stdout
            if version := re.search(r"\bv=(\S+)", said):
                found.setdefault(f"{kind}-{version[1]}", Path(binary))
    return found


BINARIES = find_binaries()


class RedisServer:
    """One server process on loopback. After ``kill``, ``start`` reuses the same port and folder."""

    def __init__(self, binary: Path, folder: Path, settings: dict[str, str]) -> None:
        self.folder = folder
        self.settings = settings
        self.port = 0
        self._binary = binary
        self._process: subprocess.Popen[str] | None = None

    def start(self, **settings: str) -> None:
        self.settings |= {name.replace("_", "-"): value for name, value in settings.items()}
        for _ in range(5):
            if self._start_once(self.port or free_ports(1)[0]):
                return
        raise RuntimeError(f"{self._binary} does not start in {self.folder}")

    def _arguments(self, port: int) -> list[str]:
        arguments = ["--bind", "127.0.0.1", "--port", str(port), "--dir", str(self.folder), "--save", ""]
        for name, value in self.settings.items():
            arguments += [f"--{name}", *value.split(" ")]
        return arguments

    def _start_once(self, port: int) -> bool:
        process = subprocess.Popen(
            [str(self._binary), *self._arguments(port)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        assert process.stdout is not None
        for line in process.stdout:
            if "eady to accept connections" in line or "Running mode=sentinel" in line:
                self._process, self.port = process, port
                return True
        process.stdout.close()
        process.wait()
        return False

    def kill(self) -> None:
        """kill -9, and wait until it is gone."""
        self.stop(signal.SIGKILL)

    def stop(self, signal_number: int = getattr(signal, "SIGKILL", signal.SIGTERM)) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.send_signal(signal_number)
            process.wait(10)
            assert process.stdout is not None
            process.stdout.close()

    def restart_in(self, folder: Path, **settings: str) -> None:
        """Start again on the same port with the data of ``folder``, as with another volume."""
        self.stop()
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.start(**settings)

    def pause(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    def _client(self, password: str | None = None) -> Any:
        import redis  # not at the top: tests/conftest.py imports this module, also where only raftkit-core is installed

        return redis.Redis(port=self.port, password=password)

    def command(self, *arguments: Any, password: str | None = None) -> Any:
        """One command over a connection of its own."""
        with self._client(password) as client:
            return client.execute_command(*arguments)

    def has_waitaof(self) -> bool:
        from redis import ResponseError

        try:
            self.command("WAITAOF", 0, 0, 1)
        except ResponseError:
            return False
        return True

    def kill_connections(self, name: str) -> int:
        """Run CLIENT KILL on every connection with that client name. Returns the number of connections killed."""
        ids = [number for number, of in self.connections() if of == name]
        for number in ids:
            self.command("CLIENT", "KILL", "ID", number)
        return len(ids)

    def connections(self) -> list[tuple[str, str]]:
        """Id and name of every connection."""
        with self._client() as client:
            return [(str(item["id"]), str(item["name"])) for item in client.client_list()]


class ConfiguredServer(RedisServer):
    """A server with a ``redis.conf``, which CONFIG REWRITE changes and the next start reads."""

    def _arguments(self, port: int) -> list[str]:
        file = self.folder / "redis.conf"
        if not file.exists():
            settings = {"bind": "127.0.0.1", "port": str(port), "dir": str(self.folder)} | self.settings
            file.write_text("".join(f"{name} {value}\n" for name, value in settings.items()))
        return [str(file)]


def break_next_exchange(store: Any) -> None:
    """Make the next exchange of a log or a state machine fail as on a bad disk. Later exchanges work."""
    link = store._connection._link
    exchange = link.exchange

    async def fail_once(commands: Any, timeout_s: float) -> Any:
        link.exchange = exchange
        from redis.exceptions import ResponseError

        return [ResponseError("MISCONF Errors writing to the AOF file")]

    link.exchange = fail_once
