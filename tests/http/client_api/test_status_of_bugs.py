"""``status_of`` tells a bug in a method from a refusal. The nodes' own routes do not."""

import aiohttp
import pytest
from class_forms import both_forms
from library_nodes import cluster
from pydantic import BaseModel

from raftkit_core import Replicated, command, query
from raftkit_core.errors import CommandRejected
from raftkit_core.testing.inside import Inside
from raftkit_http import Client, status_of

pytestmark = pytest.mark.slow


class Booking(BaseModel):
    price: int


class Refused(Exception):
    pass


class Office(Replicated, name="office/1", run_on="all"):
    seats: dict[str, int]

    @command
    def change(self, how: str) -> None:
        self._fail(how)

    @query
    def look(self, how: str) -> None:
        self._fail(how)

    def _fail(self, how):
        match how:
            case "own":
                raise Refused("taken")
            case "raised":
                raise KeyError(how)
            case "rejected":
                raise CommandRejected("taken")
            case "library":
                Booking()
            case "writes":
                self.seats[how] = 1
        self.seats["missing"]


EXPECTED = {
    "own": (Refused, 409),
    "raised": (KeyError, 409),
    "rejected": (CommandRejected, 409),
    "library": (CommandRejected, 500),
    "lookup": (KeyError, 500),
}


async def failure(call):
    try:
        await call
    except Exception as error:
        return type(error), status_of(error)
    pytest.fail("the call has succeeded")


@pytest.mark.real_io
@both_forms(Office)
@pytest.mark.thorough(unless="every node")
async def test_a_bug_is_a_server_error_on_every_way(tmp_path, kind):
    async with cluster(tmp_path, 2, kind) as nodes, aiohttp.ClientSession() as http:
        for name, url in nodes.urls.items():
            async with Client([url], timeout=60, discover=False) as client, client.open_session() as session:
                for office in (kind(each, timeout=60) for each in (nodes.rafts[name], client, session)):
                    for call in (office.change, office.look, lambda how, office=office: office.look(how).until()):
                        assert {how: await failure(call(how)) for how in EXPECTED} == EXPECTED
                    assert (await failure(office.look("writes")))[1] == 500
                assert await failure(client.call_command("change", {"how": "lookup"})) == (CommandRejected, 500)
                headers = {"Raftkit-Session": session.token, "Raftkit-Serial": "100"}
                for _ in ("first", "retry"):
                    async with http.post(f"{url}/v1/commands/change", json={"how": "lookup"}, headers=headers) as got:
                        assert (got.status, (await got.json())["error"]["is_unexpected"]) == (409, True)
                stored = b"".join(Inside(await nodes.leader()).sessions.records().values())
                assert (b"KeyError" in stored, b"is_unexpected" in stored) == (True, False), "as older nodes store it"
