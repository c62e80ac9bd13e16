"""The clients of a trial. They offer the same four calls for keys and for the class ``Registers``."""

from raftkit_core.errors import CommandRejected, NotApplied, PreconditionFailed, RaftError
from raftkit_core.types.kv import KeyValue, WriteResult
from suites.faults.registers import Registers, Unmet

CLASS = "import:suites.faults.registers:Registers"


class Books:
    """What all clients of a cluster have been told."""

    def __init__(self) -> None:
        self.acknowledged = 0
        self.tickets: dict[str, list[str] | None] = {}
        """What ``Registers.tickets`` must have for each call; None if its outcome is unknown."""

    def check(self, stored: dict[str, list[str]]) -> None:
        """A history shows a lost or doubled write only until it is overwritten. The tickets show each for good."""
        twice = [call for call, tickets in stored.items() if len(tickets) > 1]
        assert not twice, f"violation: {len(twice)} calls were applied twice: {twice[:10]}"
        lost = [call for call, tickets in self.tickets.items() if tickets and stored.get(call) != tickets]
        assert not lost, f"violation: {len(lost)} acknowledged calls are lost: {lost[:10]}"
        refused = [call for call in stored if self.tickets.get(call, []) == []]
        assert not refused, f"violation: {len(refused)} refused calls were applied: {refused[:10]}"


class KeyUser:
    """Reads through ``client``, and writes through ``writer``, which is that client or a session of it."""

    def __init__(self, client, writer, books: Books) -> None:
        self.kv_get, self._writer, self._books = client.kv_get, writer, books

    def kv_put(self, key, value, *, if_revision=None):
        return self._counted(self._writer.kv_put(key, value, if_revision=if_revision))

    def kv_delete(self, key, *, if_revision=None):
        return self._counted(self._writer.kv_delete(key, if_revision=if_revision))

    def kv_cas(self, key, expected, value):
        return self._counted(self._writer.kv_cas(key, expected, value))

    async def _counted(self, write):
        result = await write
        self._books.acknowledged += 1
        return result


class ClassUser:
    """As :class:`KeyUser`, for a cluster that runs ``Registers``."""

    def __init__(self, client, writer, books: Books) -> None:
        self._client, self._registers, self._books = client, Registers(writer), books

    async def kv_get(self, key, *, consistency="linearizable"):
        found = await Registers(self._client, consistency=consistency).look(key)
        return found and KeyValue(key=key, value=found.value, revision=found.revision)

    def kv_put(self, key, value, *, if_revision=None):
        return self._change(self._registers.assign, key, value, if_revision)

    async def kv_delete(self, key, *, if_revision=None):
        result = await self._change(self._registers.assign, key, None, if_revision)
        return WriteResult(result.revision, result.previous_revision, changed=result.previous_revision != 0)

    def kv_cas(self, key, expected, value):
        return self._change(self._registers.swap, key, expected, value)

    async def _change(self, method, *arguments):
        tickets = self._books.tickets
        call_id = str(len(tickets))
        tickets[call_id] = None
        try:
            receipt = await method(call_id, *arguments)
        except Unmet:
            tickets[call_id] = []
            raise PreconditionFailed("the condition does not hold") from None
        except CommandRejected as error:  # too slow, for example; a history would take it for an unmet condition
            tickets[call_id] = []
            raise NotApplied(error.message) from error
        except RaftError as error:
            if error.outcome == "not_applied":
                tickets[call_id] = []
            raise
        tickets[call_id] = [receipt.ticket]
        self._books.acknowledged += 1
        return WriteResult(receipt.revision, receipt.previous_revision)
