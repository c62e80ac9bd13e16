"""Functions that fill a node up to its limits. Each returns the fields that requests need to name the data."""

from raftkit_core.locks.state import MAX_LOCK_REQUESTS, MAX_SESSION_LOCK_REQUESTS
from raftkit_core.types.keys import MAX_BYTES_AT_ONCE, MAX_KEYS_AT_ONCE, Grant, PutRecord
from raftkit_core.types.kv import MAX_KEY_BYTES
from raftkit_core.types.locks import MAX_NAME_CHARS, MAX_VALUE_BYTES
from raftkit_http.etcd.keys import MAX_RANGE_KEYS
from suites.limits.sending import exchange, pack, post, websocket

VALUE = "v" * 1_000_000
HOUR_MS = 3_600_000


async def _write(url, commands, in_frame):
    for start in range(0, len(commands), in_frame):
        writes = [[0, 0, pack(command)] for command in commands[start : start + in_frame]]
        assert await exchange(websocket, url, "writes", [[None, writes]]) == {"ok"}


async def _leased(url, keys, value, in_frame):
    lease = (await post(url, "/v1/leases", {"ttl_ms": HOUR_MS}))["id"]
    await _write(url, [PutRecord(key, value, lease) for key in keys], in_frame)
    return {"lease": lease}


async def many_keys(url):
    """As many keys below ``many/`` as one command may touch, with as many bytes."""
    keys = [f"many/{number:05}" for number in range(MAX_KEYS_AT_ONCE)]
    return await _leased(url, keys, b"v" * (MAX_BYTES_AT_ONCE // MAX_KEYS_AT_ONCE - 10), 1000)


async def large_values(url):
    """Sixteen values of 1 MB below ``large/``, which JSON must escape."""
    return await _leased(url, [f"large/{number}" for number in range(16)], b'"' * len(VALUE), 2)


async def escaped_keys(url):
    """The longest keys below ``escaped/``. JSON takes six bytes for each of their characters."""
    keys = [f"escaped/{number}".ljust(MAX_KEY_BYTES, "\x01") for number in range(MAX_BYTES_AT_ONCE // MAX_KEY_BYTES)]
    return await _leased(url, keys, b"", 400)


async def tiny_keys(url):
    """As many keys below ``tiny/`` as a range of the etcd gateway may return."""
    await _write(url, [PutRecord(f"tiny/{number:05}", b"v") for number in range(MAX_RANGE_KEYS)], 1000)
    return {}


async def leases(url):
    await _write(url, [Grant(HOUR_MS)] * 20_000, 1000)
    return {}


async def one_session(url):
    return {"session": (await post(url, "/v1/sessions", {"ttl_ms": HOUR_MS}))["session"]}


async def _holding(url, name_of):
    held = await one_session(url)
    request = held | {"value": "v" * MAX_VALUE_BYTES, "capacity": 0}
    bodies = [request | {"serial": n, "name": name_of(n)} for n in range(1, MAX_SESSION_LOCK_REQUESTS + 1)]
    assert await exchange(websocket, url, "/v1/places", bodies) == {"ok"}
    return held


async def held_locks(url):
    """A session that holds as many locks as it may, with the longest names."""
    return await _holding(url, lambda number: f"lock/{number}".ljust(MAX_NAME_CHARS, "n"))


async def registry(url):
    """``registry`` gets all lock requests that are left beside two sessions of ``held_locks``."""
    for _ in range(MAX_LOCK_REQUESTS // MAX_SESSION_LOCK_REQUESTS - 3):
        await _holding(url, lambda _: "registry")
    return {}


async def sessions(url):
    for _ in range(1000):
        await one_session(url)
    return {}


async def quick_query(url):
    """A method's first run needs a thread, so a frame would decline it."""
    await post(url, "/v1/queries/count", {"rows": []})
    return {}


async def snapshot(url):
    await post(url, "/v1/snapshot", {})
    return {}


async def records(url):
    """For ``loaded_class``. Its ``records`` are just small enough for a look-up."""
    rows = [{"id": number, "name": "ann"} for number in range(3000)]
    await post(url, "/v1/commands/put_records", {"rows": rows})
    await post(url, "/v1/commands/put_models", {"rows": rows[:1500]})
    for batch in range(10):
        await post(url, "/v1/commands/put_numbers", {"rows": {f"{batch}/{n}": n for n in range(10_000)}})
    return {}


async def empty_attribute(url):
    return {"check": (await post(url, "/v1/state/get", {"path": ["corrected"]}))["check"]}
