"""A PostgreSQL server that Patroni manages, as processes on loopback."""

import json
import os
import pwd
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from waiting import until

from raftkit_core.testing.ports import free_ports
from suites.etcd.etcd_programs import postgres_folder
from suites.etcd.etcd_servers import fetch

SCOPE = "shop"
TTL_SECONDS = 20
"""The time to live of the leader key. Patroni allows no shorter one."""


def database_user() -> dict[str, Any]:
    """Arguments of ``Popen`` that choose the user. PostgreSQL refuses to run as root."""
    if os.geteuid() != 0:
        return {}
    nobody = pwd.getpwnam("nobody")
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


class Member:
    def __init__(self, name: str, folder: Path, programs: Path, etcd_ports: Sequence[int], token: str | None) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        self._folder = folder
        self._programs = programs
        self._data = folder / name
        self._settings = folder / f"{name}.yml"
        self._sql_port, self._rest_port = free_ports(2)
        self._patroni: subprocess.Popen[bytes] | None = None
        self._settings.write_text(json.dumps(self._configuration(etcd_ports, token)))  # JSON is YAML

    def _configuration(self, etcd_ports: Sequence[int], token: str | None) -> dict[str, Any]:
        def at(port: int) -> dict[str, str]:
            return dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{port}")

        login = {} if token is None else {"username": "patroni", "password": token}
        timing = {"ttl": TTL_SECONDS, "loop_wait": 1, "retry_timeout": 9}
        return {
            "name": self.name,
            "scope": SCOPE,
            "etcd3": {"hosts": [f"127.0.0.1:{port}" for port in etcd_ports], **login},
            "restapi": at(self._rest_port),
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {**timing, "synchronous_mode": True, "postgresql": {"use_pg_rewind": True}},
                "initdb": ["data-checksums", "no-sync", {"auth": "trust"}],
            },
            "postgresql": {
                **at(self._sql_port),
                "bin_dir": str(postgres_folder()),
                "data_dir": str(self._data),
                "pgpass": str(self._folder / f"{self.name}.pgpass"),
                "authentication": {"superuser": {"username": "admin"}, "replication": {"username": "standby"}},
                "basebackup": {"checkpoint": "fast"},
                "parameters": {"fsync": "off", "shared_buffers": "8MB", "unix_socket_directories": ""},
            },
        }

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._patroni = subprocess.Popen(
                [self._programs / "patroni", self._settings],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._folder,
                env={"PATH": os.defpath, "HOME": str(self._folder)},
                **database_user(),
            )

    def crash(self) -> None:
        """Kill Patroni and PostgreSQL, as a power cut would. PostgreSQL's other processes end with its main one."""
        patroni, self._patroni = self._patroni, None
        if patroni is None:
            return
        patroni.kill()
        patroni.wait()
        with suppress(OSError, ValueError):
            pid = int((self._data / "postmaster.pid").read_text().partition("\n")[0])
            if Path(f"/proc/{pid}/cwd").resolve() == self._data.resolve():  # the file may be stale
                os.kill(pid, signal.SIGKILL)

    def becomes(self, role: str) -> dict[str, Any]:
        """Wait until Patroni's health check for ``role`` passes, and return its report."""
        return until(lambda: fetch(self._rest_port, f"/{role}"), f"{self.name} is {role}", ignoring=OSError)

    def sql(self, statement: str) -> str:
        address = f"host=127.0.0.1 port={self._sql_port} user=admin dbname=postgres"
        return _output(postgres_folder() / "psql", "-XAtq", address, "-c", statement)

    def patronictl(self, *arguments: str) -> str:
        return _output(self._programs / "patronictl", "-c", self._settings, *arguments)


def _output(*command: str | Path) -> str:
    done = subprocess.run(command, env={"PATH": os.defpath}, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()
