"""``/openapi.json`` describes exactly the routes that are served."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import msgspec
import pytest
from catalogue import Catalogue
from jsonschema import Draft202012Validator
from openapi_spec_validator import validate

from raftkit_core import Replicated, command
from raftkit_core.replicated.description import describe_methods
from raftkit_core.replicated.machine import machine_type
from raftkit_core.types.kv import Delete, Put
from raftkit_core.types.membership import Node
from raftkit_http.api.openapi import document, path_of, with_keys, with_methods
from raftkit_http.routes.table import routes

DOCUMENT = msgspec.json.decode(msgspec.json.encode(with_keys(document(routes()))))
Key = tuple[str, str]
ROUTES = {(route.method, route.path): route for route in routes()}
KEYS = sorted(key for key in ROUTES if "{method}" not in key[1] and not key[1].startswith("/v1/state"))
"""The routes that a key-value node serves. test_api_methods.py and docs/reference/api.md cover those of replicated
classes."""
VALUES = {
    "group": "east",
    "if_membership": "T0-.0",
    "prefix": "a",
    "limit": "2",
    "after": "0",
    "consistency": "lease",
    "if_revision": "2",
    "from_revision": "1",
    "digest": "1",
    "outvoted": "true",
    "events_after": "n1:3",
    "wait_ms": "10",
    "ttl_ms": "1000",
    "lease": "0",
    "key": "greeting",
    "keys": "1",
    "timeout_ms": "900",
}
"""A valid value for each query parameter."""
EXAMPLE_SESSION = "00112233445566778899aabbccddeeff-42"


def problems(value: Any, schema: dict[str, Any]) -> Iterator[str]:
    """The places where ``value`` violates ``schema``."""
    return map(str, Draft202012Validator(schema | {"components": DOCUMENT["components"]}).iter_errors(value))


def described(key: Key) -> dict[str, Any]:
    path = re.sub(r"\{(\w+):[^}]*\}", r"{\1}", key[1])
    found: dict[str, Any] = DOCUMENT["paths"][path][key[0].lower()]
    return found


def query_of(operation: dict[str, Any]) -> list[str]:
    return [parameter["name"] for parameter in operation["parameters"] if parameter["in"] == "query"]


def url_of(key: Key, *names: str) -> str:
    values = {name: "1" if key[1] == "/v1/events" and name == "after" else VALUES[name] for name in names}
    return f"{ROUTES[key].path_example or key[1]}?{urlencode(values)}"


def with_ids(node: Any, example: str) -> str:
    for documented, actual in node.ids.items():
        example = example.replace(documented, actual)
    return example


async def call(node: Any, key: Key, *names: str, body: bytes | None = None) -> Any:
    """Send a request, and return the status, the content type and the content of the response."""
    options: dict[str, Any] = {}
    if ROUTES[key].body is not None:
        example = with_ids(node, msgspec.json.encode(ROUTES[key].example).decode())
        options = {"data": example if body is None else body, "headers": {"Content-Type": "application/json"}}
    async with node.http.request(key[0], node.url + with_ids(node, url_of(key, *names)), **options) as response:
        if response.content_type == "text/event-stream":
            return response.status, response.content_type, (await response.content.readline()).decode()
        return response.status, response.content_type, await response.read()


class Edited(Replicated, run_on="all"):
    """Only the node of a class prepares an edit."""

    @command
    def touch(self) -> None:
        pass


@pytest.fixture
def prepared(api_node: Any) -> Any:
    """A factory for a node with the key and whatever else the documented example of a route refers to."""

    @asynccontextmanager
    async def make(path: str = "") -> AsyncIterator[Any]:
        machine = Edited if path == "/v1/prepare-edit" else "kv"
        async with api_node(
            address="http://127.0.0.1:7401", machine=machine, initialize=path != "/v1/initialize"
        ) as node:
            node.ids = {}  # the ids in the examples, and what this node has in their place
            if path not in ("/v1/initialize", "/v1/prepare-edit"):
                await node.raft.write(Put("greeting", b"hello"))
            if path.startswith("/v1/leases"):
                lease = await node.raft.lease_grant(30)
                await node.raft.kv_put("greeting", b"hello", lease=lease.id)
                node.ids = {"/leases/2": f"/leases/{lease.id}", '{"id":2}': f'{{"id":{lease.id}}}'}
            if path.startswith(("/v1/sessions", "/v1/places")):
                session = (await node.ask("POST", "/v1/sessions", json={}))[1]["data"]["session"]
                node.ids = {EXAMPLE_SESSION: session, '{"id":42}': f'{{"id":{session.rpartition("-")[2]}}}'}
            if path.startswith("/v1/members"):
                for node_id in "n4", "n5":
                    await node.cluster.start(node_id)
                await node.raft.add_learner("n4", Node("http://127.0.0.1:7404"))
            if path == "/v1/leader/transfer":
                await node.add_voters("n2")
            if path == "/v1/restore":
                await call(node, ("POST", "/v1/restore/upload"))
            if path == "/v1/snapshot":
                await call(node, ("POST", path))
            yield node

    return make


@pytest.mark.slow
@pytest.mark.parametrize("of_a_class", [False, True])
@pytest.mark.thorough
def test_the_document_is_valid_and_gives_integers_their_width(of_a_class) -> None:
    found = with_methods(document(routes()), describe_methods(machine_type(Catalogue)())) if of_a_class else DOCUMENT
    validate(found)
    text = msgspec.json.encode(found).decode()
    assert text.count('"type":"integer"') == text.count('"format":"int64"') > 100


def test_only_a_field_that_is_always_sent_has_a_default() -> None:
    fields = {name: each.get("properties") for name, each in DOCUMENT["components"]["schemas"].items()}
    assert "default" in fields["ListAnswer"]["cluster_id"]
    assert "default" not in fields["EnterRequest"]["capacity"] | fields["KvEventBody"]["more"]


def test_the_hint_for_frames_is_not_offered_to_other_clients() -> None:
    assert "fits_frame" not in str(DOCUMENT)


@pytest.mark.slow
def test_every_header_of_the_manual_is_declared() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/api.md").read_text()
    assert [name for name in re.findall(r"Raftkit-[\w-]+", page) if f"'{name}'" not in str(DOCUMENT)] == []


@pytest.mark.parametrize("header", [{"If-Match": '"99"'}, {"If-None-Match": "*"}])
@pytest.mark.slow
async def test_every_write_honours_a_precondition_or_refuses_it(header, prepared: Any) -> None:
    async with prepared() as node:
        for route in routes():
            if route.method != "GET" and route.role != "read":
                path = route.path_example or route.path
                status, answer = await node.ask(route.method, path, json=route.example, headers=header)
                assert status == (412 if "If-Match" in route.headers else 400), path
                assert status == 412 or "cannot be made conditional" in answer["error"]["message"]
        put = {"key": "greeting", "value": "new"}
        for body in {"cas": put | {"expected": "hello"}}, {"put": put | {"if_revision": 2}}:
            assert (await node.ask("POST", "/v1/write", json=body, headers=header))[0] == 400
        assert (await node.ask("GET", "/v1/kv/greeting", headers=header))[1]["data"]["value"] == "hello"
        await node.ask("POST", "/v1/write", json={"put": put}, headers={"If-Match": "2"})
        assert node.data["greeting"].value == b"new"


def test_the_openapi_document_lists_exactly_the_served_routes() -> None:
    served = {(route.method.lower(), path_of(route)) for route in routes()}
    assert served == {(method, path) for path, methods in DOCUMENT["paths"].items() for method in methods}


def test_every_route_says_its_role_and_every_operation_has_an_id_of_its_own() -> None:
    for route in routes():
        operation = described((route.method, route.path))
        assert operation["description"].endswith(f"Role: {route.role}.")
        assert operation["security"] == ([] if route.role == "open" else [{"token": []}])
        assert query_of(operation) == [*route.query, "timeout_ms"]
    ids = [operation["operationId"] for methods in DOCUMENT["paths"].values() for operation in methods.values()]
    assert len(ids) == len(set(ids))


def test_every_schema_reference_resolves_and_no_schema_is_unused() -> None:
    text = msgspec.json.encode(DOCUMENT).decode()
    used = set(re.findall(r'"#/components/schemas/(\w+)"', text))
    assert used == set(DOCUMENT["components"]["schemas"])


def test_patterns_are_regular_expressions_of_javascript() -> None:
    """Generated clients and validators compile the patterns as JavaScript regular expressions, with the flag ``u``."""
    patterns = re.findall(r'"pattern":("(?:[^"\\]|\\.)*")', msgspec.json.encode(DOCUMENT).decode())
    assert len(patterns) > 5
    for pattern in map(msgspec.json.decode, patterns):
        assert re.fullmatch(r"\^.*\$", pattern)
        assert not re.search(r"\(\?(?!:|=|!|<=|<!)|\\[^xu.\-]", pattern), pattern


@pytest.mark.slow
@pytest.mark.parametrize("key", KEYS, ids=" ".join)
@pytest.mark.thorough(unless=r"^GET /v1/leases/\{id\}$")
async def test_a_call_as_documented_is_answered_as_documented(key: Key, prepared: Any) -> None:
    operation = described(key)
    if key[1] == "/v1/ws":
        return  # test_api_socket.py covers this route
    if "requestBody" in operation:
        schema = operation["requestBody"]["content"]["application/json"]["schema"]
        assert list(problems(ROUTES[key].example, schema)) == []
    async with prepared(key[1]) as node:
        status, media, content = await call(node, key)
        assert str(status) in operation["responses"], content
        schema = operation["responses"][str(status)]["content"][media].get("schema")
        if schema is not None:
            assert list(problems(msgspec.json.decode(content), schema)) == []


@pytest.mark.slow
@pytest.mark.parametrize("key", KEYS, ids=" ".join)
@pytest.mark.thorough(keep_one_in=5)
async def test_only_documented_query_parameters_are_accepted(key: Key, prepared: Any) -> None:
    if key[1] == "/v1/ws":
        return
    operation = described(key)
    for parameter in operation["parameters"]:
        if parameter["in"] == "query":
            assert "schema" in parameter, f"{parameter['name']} is not described"
    async with prepared(key[1]) as node:
        together = [name for name in query_of(operation) if not name.startswith("query")]  # a prefix or a query
        status, _, content = await call(node, key, *together)
        assert status in (200, 409), content
        async with node.http.request(key[0], node.url + url_of(key) + "&nonsense=1") as response:
            if key[1] == "/ui":  # links to a page often gain parameters
                assert (response.status, response.content_type) == (200, "text/html")
                return
            answer = await response.json()
            assert response.status == 400
            assert "nonsense" in answer["error"]["message"]
            assert list(problems(answer, DOCUMENT["components"]["schemas"]["ErrorAnswer"])) == []


@pytest.mark.parametrize("key", [key for key in KEYS if ROUTES[key].body is not None], ids=" ".join)
async def test_a_body_that_is_not_as_documented_is_refused(key: Key, prepared: Any) -> None:
    async with prepared() as node:
        for body in (b'{"nonsense": 1}', b"[1]", b"null", b"{"):
            status, _, content = await call(node, key, body=body)
            answer = msgspec.json.decode(content)
            assert (status, answer["error"]["code"]) == (400, "BAD_REQUEST")
            assert list(problems(answer, DOCUMENT["components"]["schemas"]["ErrorAnswer"])) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"If-Match": '"2"'}, 200),
        ({"If-Match": "2"}, 200),
        ({"If-Match": '"7"'}, 412),
        ({"If-None-Match": "*"}, 412),
        ({"If-Match": 'W/"2"'}, 200),
        ({"If-Match": "*"}, 200),
        ({"If-Match": '"1", "2"'}, 400),
        ({"If-Match": "*", "Raftkit-Session": "0" * 32 + "-1", "Raftkit-Serial": "1"}, 400),
        ({"If-None-Match": '"1"'}, 400),
        ({"If-Match": "1", "If-None-Match": "*"}, 400),
    ],
)
@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_if_match_and_if_none_match_headers_are_enforced(
    method: str, headers: dict[str, str], status: int, prepared: Any
) -> None:
    async with prepared() as node:
        async with node.http.get(f"{node.url}/v1/kv/greeting") as response:
            assert response.headers["ETag"] == '"2"'
        async with node.http.request(method, f"{node.url}/v1/kv/greeting", headers=headers, data=b"x") as response:
            assert response.status == status
        found, answer = await node.ask("DELETE", "/v1/kv/greeting?if_revision=99")
        assert (found, answer["error"]["code"]) == (409, "PRECONDITION_FAILED")
        async with node.http.request(method, f"{node.url}/v1/kv/new", headers={"If-Match": "*"}, data=b"x") as response:
            assert response.status == 412
        async with node.http.put(f"{node.url}/v1/kv/new", headers={"If-None-Match": "*"}, data=b"x") as response:
            assert response.status == 200


async def test_if_match_star_succeeds_after_a_concurrent_write(prepared: Any) -> None:
    others = [Put("greeting", b"other"), Put("greeting", b"another"), Delete("greeting")]

    async def write_behind_another(command: Any, **options: Any) -> Any:
        if others:
            await write(others.pop(0))
        return await write(command, **options)

    async with prepared() as node:
        write = node.raft.write
        node.raft.write = write_behind_another
        status, answer = await node.ask("PUT", "/v1/kv/greeting", headers={"If-Match": "*"}, data=b"mine")
        assert (status, answer["error"]["outcome"]) == (412, "not_applied")
        await write(Put("greeting", b"back"))
        others = [Put("greeting", b"other")]
        status, _ = await node.ask("PUT", "/v1/kv/greeting", headers={"If-Match": "*"}, data=b"mine")
        assert (status, node.data["greeting"].value) == (200, b"mine")


async def test_members_are_promoted_and_set_from_any_node(prepared: Any) -> None:
    async with prepared("/v1/members") as node:
        operations = node.record("call")
        _, answer = await node.ask("POST", "/v1/members/promote", json={"ids": ["n4"]})
        assert [(member["id"], member["voter"]) for member in answer["data"]["members"]] == [("n1", True), ("n4", True)]
        body = {"members": {"n1": {"peer": "http://127.0.0.1:7401"}, "n5": {"peer": "http://127.0.0.1:5"}}}
        _, answer = await node.ask("POST", "/v1/members/set", json=body)
        assert [type(operation).__name__ for operation in operations] == [
            "ChangeMembership",
            "AddLearner",
            "ChangeMembership",
        ]
        voters = [member["id"] for member in answer["data"]["members"] if member["voter"]]
        assert voters == ["n1", "n5"]


@pytest.mark.slow
async def test_the_openapi_document_is_served(api_node: Any) -> None:
    async with api_node() as node:
        status, found = await node.ask("GET", "/openapi.json")
        assert (status, found) == (200, DOCUMENT)
