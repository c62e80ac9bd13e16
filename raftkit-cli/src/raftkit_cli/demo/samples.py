"""The demo's writes for a state machine without keys: sample commands from a file."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from raftkit_cli.demo.report import Report
from raftkit_cli.demo.writer import Writer
from raftkit_core.admin.client import ClusterClient
from raftkit_core.errors import CommandRejected


class SampleWriter(Writer):
    """Writes ``commands`` in turn. Their effect cannot be read back, so the demo only compares the nodes' states."""

    def __init__(
        self, client: ClusterClient, report: Report, check: Callable[[], None], commands: Sequence[Any]
    ) -> None:
        super().__init__(client, report, check, "")
        self._commands = commands

    async def _send(self, number: int) -> None:
        with suppress(CommandRejected):  # a refusal is a result: every node has applied the command
            await self._client.write(self._commands[number % len(self._commands)])

    async def _has_taken_effect(self, number: int) -> bool:
        return False
