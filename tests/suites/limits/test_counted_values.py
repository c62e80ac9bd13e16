"""The values of a request are counted before they are built, and frames of writes are proposed in batches."""

import io
import json
from datetime import date
from decimal import Decimal

import msgspec
import pytest
from class_forms import both_forms
from hypothesis import given
from hypothesis import strategies as st

from raftkit_cli.remote.key_files import BadItem, read_items
from raftkit_core import Config
from raftkit_core.errors import BadCommand, RequestTooLarge
from raftkit_core.replicated.encoding import stored_form
from raftkit_core.state_machine.nesting import check_values, count_values
from raftkit_core.types.keys import If, KeyRange, Range
from raftkit_core.types.kv import Put
from raftkit_core.types.operations import Write
from raftkit_http.api.decode import decode_json
from suites.limits.loaded_class import Model, OnEveryNode
from suites.limits.rows import writes
from suites.limits.sending import begin, pack, session, websocket
from suites.limits.served_node import served

texts = st.text('a,[]{}"\\: \n', max_size=40)
documents = st.recursive(
    st.none() | st.integers(-(2**63), 2**63) | st.floats(allow_nan=False, allow_infinity=False) | texts,
    lambda inner: st.lists(inner, max_size=20) | st.dictionaries(texts, inner, max_size=20),
    max_leaves=30,
)


def counts(document):
    if not isinstance(document, list | dict):
        return 1, 0
    inner = [counts(each) for each in (document.values() if isinstance(document, dict) else document)]
    return 1 + sum(values for values, _ in inner), 1 + sum(objects for _, objects in inner)


@pytest.mark.slow
@given(documents, st.sampled_from([None, 1]))
@pytest.mark.thorough
def test_both_formats_accept_exactly_what_the_settings_allow(inner, indent):
    document = [inner, []]
    values, objects = counts(document)
    text = json.dumps(document, indent=indent).encode()
    for check in (lambda config: decode_json(text, list, config), lambda config: check_values(pack(document), config)):
        check(Config(max_request_values=values, max_request_objects=objects))
        with pytest.raises(RequestTooLarge, match=f"the {values - 1} values that max_request_values"):
            check(Config(max_request_values=values - 1))
        with pytest.raises(RequestTooLarge, match="max_request_objects"):
            check(Config(max_request_objects=objects - 1))


@pytest.mark.slow
def test_numbers_with_thousands_of_digits_count_as_many_values():
    for document in ([10**3999] * 124, [10**998] * 1000, [str(10**3999)] * 1000):
        assert decode_json(json.dumps(document).encode(), list) == document
    with pytest.raises(RequestTooLarge, match="max_request_values"):
        decode_json(json.dumps([10**4000 - 1] * 125).encode(), list)


async def responses(url, frames):
    async with websocket(url) as connection:
        for number, frame in enumerate(frames):
            await connection.send(pack([number, *frame, 60_000]))
        return [each[1:] for each in sorted([msgspec.msgpack.decode(await connection.receive()) for _ in frames])]


@pytest.mark.slow
@both_forms(OnEveryNode)
async def test_a_call_with_too_many_values_is_refused_however_it_arrives(kind):
    rows = dict.fromkeys(map(str, range(2000)), 1)
    body = pack({"type": "put_numbers", "rows": rows})
    async with served(kind, max_request_values=1000) as (raft, url, _):
        with pytest.raises(BadCommand, match="1000 values that max_request_values"):
            await kind(raft).put_numbers(rows)
        with pytest.raises(BadCommand, match="max_request_values"):
            await raft.call(Write(body))  # as a follower forwards it
        async with (
            session() as http,
            await begin(http, url, "POST", "/v1/commands/put_numbers", {"rows": rows}) as sent,
        ):
            assert sent.status == 413
        refused = await responses(url, [("write", body), ("read", {"query": rows}), ("read", {})])
        assert [error["code"] for _, error in refused] == ["REQUEST_TOO_LARGE", "REQUEST_TOO_LARGE", "BAD_REQUEST"]
        await kind(raft).put_numbers({"a": 1})


@pytest.mark.slow
@both_forms(OnEveryNode)
async def test_a_low_limit_holds_for_a_short_call_too(kind):
    body = pack({"type": "put_numbers", "rows": dict.fromkeys(map(str, range(30)), 1)})
    async with served(kind, max_request_values=20) as (raft, _, _):
        with pytest.raises(BadCommand, match="20 values that max_request_values"):
            await raft.client_write_ff(raft.machine.codec.decode_request(body))


@pytest.mark.slow
@both_forms(OnEveryNode)
async def test_a_pydantic_model_counts_as_one_object(kind):
    rows = [Model(id=number, name="ann") for number in range(100)]
    async with served(kind, max_request_objects=100) as (raft, _, _):
        await kind(raft).put_models(rows[:95])
        with pytest.raises(BadCommand, match="max_request_objects"):
            await kind(raft).put_models(rows)


class Priced(Model):
    price: Decimal = Decimal(1)
    days: tuple[date, ...] = (date.min,)


def test_models_count_as_much_as_their_fields():
    rows = [Priced(id=number, name="ann") for number in range(50)]
    values, objects = counts([row.model_dump(mode="json") for row in rows])
    config = Config(max_request_values=values, max_request_objects=objects)
    assert count_values(stored_form.encode(rows), config) == (values, objects)


@pytest.mark.parametrize("item", [[], {}, 0])
def test_data_that_looks_like_the_mark_of_a_model_counts(item):
    with pytest.raises(RequestTooLarge):
        check_values(pack({stored_form.MARK: ["Model", [item] * 200, {}]}), Config(max_request_values=100))


async def test_writes_keep_their_order_if_a_frame_is_split():
    first = [Put(f"k{number}", b"v" * 50) for number in range(90)]
    first[60] = b"\xc1"
    async with served(max_request_objects=100, max_request_values=400) as (_, url, _):
        frames = [("writes", writes([If(then=[Put(f"i{n}", b"v" * 30) for n in range(40)])] * 5))]
        frames += [("writes", writes(first)), ("write", pack(Put("last", b"")))]
        (_, transactions), (_, puts), (_, last) = await responses(url, frames)
    assert puts.pop(60)[1]["code"] == "BAD_COMMAND"
    indexes = [answer["log_index"] for _, answer in transactions + puts] + [last["log_index"]]
    assert indexes == sorted(set(indexes))
    assert len(indexes) == 95


async def test_a_frame_returns_no_more_values_than_one_command_may():
    read_all = If(then=[Range(KeyRange())])
    async with served() as (_, url, _):
        ((_, outcomes),) = await responses(url, [("writes", writes([read_all, read_all, Put("a", b"")]))])
    assert [is_ok for is_ok, _ in outcomes] == [True, False, True]
    assert (outcomes[1][1]["code"], outcomes[1][1]["outcome"]) == ("OVERLOADED", "not_applied")


def test_a_wide_item_of_an_imported_file_is_refused_at_its_beginning():
    file = io.StringIO('{"kvs":[[' + "[]," * 1_000_000 + "[]]]}")
    with pytest.raises(BadItem, match="key number 1 has more than 8192 fields"):
        list(read_items(file))
    assert file.tell() < 300_000
