"""Writes keys and records which writes were acknowledged."""

import asyncio
from collections.abc import Callable

from raftkit_cli.demo.report import Report
from raftkit_cli.invocation.failures import CliError
from raftkit_core.admin.client import ClusterClient
from raftkit_core.errors import OutcomeUnknown, RaftError, Unreachable

DEMO_PREFIX = "demo/"
WRITE_RETRY_S = 0.02


class Writer:
    """Writes keys one after the other and remembers the acknowledged values."""

    def __init__(self, client: ClusterClient, report: Report, check: Callable[[], None], nonce: str) -> None:
        self._client = client
        self._report = report
        self._check = check
        self._nonce = nonce
        self.acknowledged: dict[str, bytes] = {}
        self.last_ack_at = 0.0
        """Time of the last acknowledgement, on the clock of the event loop."""

    async def write(self, number: int, *, is_timed: bool = True) -> None:
        """Write key ``number`` until it is acknowledged.

        If it is unknown whether a write took effect, the key is read back for the report, and then written again:
        writing the same value twice is harmless. Only a write with a response counts as acknowledged.
        """
        loop = asyncio.get_running_loop()
        while True:
            sent_at = loop.time()
            try:
                await self._send(number)
            except RaftError as error:
                await self._not_acknowledged(number, error)
                continue
            self.last_ack_at = loop.time()
            self._report.acknowledged += 1
            if is_timed:
                self._report.latencies_s.append(self.last_ack_at - sent_at)
            return

    def _item(self, number: int) -> tuple[str, bytes]:
        return f"{DEMO_PREFIX}{number:04}", f"value {number} of {self._nonce}".encode()

    async def _send(self, number: int) -> None:
        key, value = self._item(number)
        await self._client.kv_put(key, value)
        self.acknowledged[key] = value

    async def _not_acknowledged(self, number: int, error: RaftError) -> None:
        self._check()  # if a node has died, raise an error about that node instead of handling this one
        if isinstance(error, OutcomeUnknown) or (error.outcome == "unknown" and not isinstance(error, Unreachable)):
            self._report.unknown += 1
            if await self._has_taken_effect(number):
                self._report.unknown_applied += 1
            return
        if not error.retryable:
            raise CliError("DEMO_FAILED", f"write {number + 1} failed: {error.message} [{error.code}]")
        self._report.refused += 1
        await asyncio.sleep(WRITE_RETRY_S)

    async def _has_taken_effect(self, number: int) -> bool:
        """Whether the key has the value. Repeats the read until it succeeds, or the demo reaches its deadline."""
        key, value = self._item(number)
        while True:
            try:
                found = await self._client.kv_get(key)
            except RaftError as error:
                if not error.retryable:
                    raise CliError(
                        "DEMO_FAILED", f"reading {key} back failed: {error.message} [{error.code}]"
                    ) from error
                self._check()
                await asyncio.sleep(WRITE_RETRY_S)
            else:
                return found is not None and found.value == value

    async def missing(self) -> list[str]:
        """Acknowledged keys that do not have their value in a linearizable read."""
        while True:
            try:
                listed = await self._client.kv_list(DEMO_PREFIX, limit=10 * len(self.acknowledged) + 100)
                break
            except RaftError as error:
                if not error.retryable:
                    raise _unreadable("the keys", error) from error
                self._check()
                await asyncio.sleep(WRITE_RETRY_S)
        found = {item.key: item.value for item in listed}
        return [key for key, value in self.acknowledged.items() if found.get(key) != value]


def _unreadable(what: str, error: RaftError) -> CliError:
    return CliError("DEMO_FAILED", f"reading {what} back failed: {error.message} [{error.code}]")
