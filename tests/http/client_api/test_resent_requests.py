"""A resent request gets its first result on every route, although the node generates a new default for each."""

from base64 import b64encode

import aiohttp
import changing_validators as till
import pytest
from generated_arguments import Custom, Everywhere, OnLeader
from library_nodes import cluster, encode

from raftkit_core.errors import SerialReused
from raftkit_core.types.entry import RequestEnvelope, decode_envelope, encode_envelope
from raftkit_core.types.session import SessionSerial
from raftkit_http import Client

pytestmark = [pytest.mark.slow, pytest.mark.real_io]

REQUESTS = {
    "method": lambda order: ("/v1/commands/place", {"json": {"order": order}}),
    "json": lambda order: ("/v1/write", {"json": {"command": order}}),
    "base64": lambda order: ("/v1/write", {"json": {"command_b64": b64encode(encode(order)).decode()}}),
    "msgpack": lambda order: (
        "/v1/write",
        {"data": aiohttp.BytesPayload(encode(order), content_type="application/msgpack")},
    ),
}


async def post(url, session, path, body, floor=0):
    headers = {"Raftkit-Session": session.token, "Raftkit-Serial": "9", "Raftkit-Acknowledged-Floor": str(floor)}
    async with aiohttp.request("POST", url + path, headers=headers, **body) as response:
        answer = await response.json()
    return answer["data"]["result"] if answer["ok"] else answer["error"]["code"]


@pytest.mark.parametrize(
    ("machine", "form"),
    [(Everywhere, "method"), (OnLeader, "method"), (Custom, "json"), (Custom, "base64"), (Custom, "msgpack")],
)
@pytest.mark.thorough
async def test_every_node_recognises_a_retry_and_refuses_another_command(tmp_path, machine, form):
    async with cluster(tmp_path, 3, machine, storage="memory:") as nodes, Client([nodes.urls["n1"]]) as client:
        session = await client.open_session()
        for floor, url in enumerate(nodes.urls.values()):
            assert await post(url, session, *REQUESTS[form]({"item": "bolt"}), floor) == 1
            assert await post(url, session, *REQUESTS[form]({"item": "nut"})) == "SERIAL_REUSED"
        if form == "method":
            assert (
                await post(url, session, "/v1/commands/cancel", {"json": {"order": {"item": "bolt"}}})
                == "SERIAL_REUSED"
            )


@pytest.mark.parametrize("machine", [till.Everywhere, till.OnLeader, till.Custom])
@pytest.mark.parametrize("fields", [{}, {"reference": "a"}], ids=["generated id", "given id"])
async def test_a_validator_that_changes_the_request_changes_no_checksum(tmp_path, machine, fields):
    async with cluster(tmp_path, 1, machine, storage="memory:") as nodes, Client([url := nodes.urls["n1"]]) as client:
        session = await client.open_session()
        requests = [till.request_for(machine, fields | {"details": {"cents": cents}}) for cents in (500, 500, 900)]
        results = [await post(url, session, path, {"json": body}) for path, body in requests]
        assert results == [500, 500, "SERIAL_REUSED"]


async def test_a_write_in_a_session_without_a_command_is_refused(tmp_path):
    async with cluster(tmp_path, 1, Custom, storage="memory:") as nodes, Client([url := nodes.urls["n1"]]) as client:
        session = await client.open_session()
        for body, code in ({}, "BAD_REQUEST"), ({"put": {"key": "a", "value": "b"}}, "NOT_FOUND"):
            assert await post(url, session, "/v1/write", {"json": body}) == code


@pytest.mark.thorough
async def test_a_frame_is_recognised_in_a_frame_and_in_a_post(tmp_path):
    async with cluster(tmp_path, 3, Custom, storage="memory:") as nodes, Client([nodes.urls["n1"]]) as client:
        session = await client.open_session()
        for url in [*nodes.urls.values()] * 2:
            same, other = [
                await client._data().write(url, encode({"item": item}), SessionSerial(session.ref, 9), 5, 5)
                for item in ("bolt", "nut")
            ]
            assert same.data.result == await post(url, session, *REQUESTS["msgpack"]({"item": "bolt"})) == 1
            assert isinstance(other.error, SerialReused)
            assert "an earlier write has taken this serial" in other.error.hint


@pytest.mark.parametrize(("machine", "again"), [(Everywhere, "SERIAL_REUSED"), (OnLeader, 1)])
async def test_below_its_level_only_an_effect_has_the_checksum_of_the_request(tmp_path, monkeypatch, machine, again):
    monkeypatch.setattr("raftkit_core.runtime.batches.REQUEST_CHECK_LEVEL", 99)
    async with cluster(tmp_path, 1, machine, storage="memory:") as nodes, Client([url := nodes.urls["n1"]]) as client:
        session = await client.open_session()
        assert [await post(url, session, *REQUESTS["method"]({"item": "bolt"})) for _ in range(2)] == [1, again]


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_retry_is_recognised_after_a_restart(tmp_path, has_snapshot):
    async with cluster(tmp_path, 1, Custom) as nodes, Client([url := nodes.urls["n1"]]) as client:
        session = await client.open_session()
        assert await post(url, session, *REQUESTS["json"]({"item": "bolt"})) == 1
        if has_snapshot:
            await client.trigger_snapshot(url)
        await nodes.stop("n1")
        await nodes.start("n1")
        await nodes.leader()
        assert await post(url, session, *REQUESTS["json"]({"item": "bolt"})) == 1


def test_the_checksum_is_a_last_field_that_older_nodes_skip():
    stored = b"\x97\x01\xa1m\x02\x03\x00\xc4\x01c\xce\x7f\xff\xff\xff"  # stored format
    assert encode_envelope(RequestEnvelope(1, "m", 2, 3, 0, b"c", 2**31 - 1)) == stored
    assert decode_envelope(stored).body == b"c"
