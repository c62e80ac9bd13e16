"""Reads requests of clients into typed values, with limits and strict checks.

An invalid request raises ``BadRequest`` or ``RequestTooLarge`` with a message that names the invalid part.
"""

import asyncio
import json
from collections.abc import Callable, Collection
from typing import Any, Literal, NoReturn
from urllib.parse import parse_qsl, unquote_to_bytes

import msgspec
from aiohttp import web

from raftkit_core import Config
from raftkit_core.config import ReadPolicy
from raftkit_core.errors import BadRequest, RequestTooLarge
from raftkit_core.state_machine.nesting import check_counts
from raftkit_core.types.ids import is_node_id
from raftkit_http.protocol.printable import clean, quoted
from raftkit_http.protocol.schema import MAX_JSON_DEPTH, MAX_LIST_KEYS, MAX_SAFE_INT
from raftkit_http.server.disconnects import release_frames
from raftkit_http.server.headers import is_repeated

MAX_PARAMETERS = 32
"""Maximum number of parameters in a query."""

DEFAULT_CONFIG = Config()

LONG_NUMBER_DIGITS = 1000
LONG_NUMBER_VALUES = 100
"""So many digits of one number count as so many further values, because Python converts them in quadratic time."""
_DIGITS_TO_ZEROS = bytes.maketrans(b"123456789", b"000000000")

BODY_SECONDS = 20.0
"""Deadline for the whole body, because a slow sender occupies memory."""
BODY_CHUNK_BYTES = 64 * 1024


class UnsupportedBody(BadRequest):
    """The route does not accept this type or encoding of a body (HTTP 415)."""


class BodyTooSlow(BadRequest):
    """The body did not arrive in time (HTTP 408)."""


async def read_body(request: web.Request, limit_bytes: int, arriving: Callable[[], None] | None = None) -> bytes:
    """Read the body. It is refused as soon as it is known to be larger than ``limit_bytes``.

    Raises: RequestTooLarge, BodyTooSlow, BadRequest if the body breaks off; UnsupportedBody if the body is compressed,
    because a small compressed body could unpack to gigabytes.
    """
    if request.headers.get("Content-Encoding", "identity").lower() != "identity":
        raise UnsupportedBody("a compressed body is not accepted", hint="send it without Content-Encoding")
    length = request.content_length
    if length is not None and length > limit_bytes:
        raise _too_large(limit_bytes)
    chunks: list[bytes] = []
    size = 0
    try:
        if length is not None and request.content.is_eof():  # the whole body has arrived already
            return request.content.read_nowait()
        async with asyncio.timeout(BODY_SECONDS):
            async for chunk in request.content.iter_chunked(BODY_CHUNK_BYTES):
                size += len(chunk)
                if size > limit_bytes:
                    raise _too_large(limit_bytes)
                chunks.append(chunk)
                if arriving is not None:
                    arriving()
    except TimeoutError:
        raise BodyTooSlow(f"the body did not arrive within {BODY_SECONDS:g} s") from None
    except ConnectionError as error:
        release_frames(error)
        raise BadRequest(f"the body broke off after {size} bytes") from error
    return b"".join(chunks)


def _too_large(limit_bytes: int) -> RequestTooLarge:
    return RequestTooLarge(f"the body is larger than the {limit_bytes} bytes this route takes", hint="send less")


def require_type(request: web.Request, *allowed: str) -> str:
    """Return the media type of the body. Raises: UnsupportedBody unless the type is one of ``allowed``.

    This prevents cross-site requests: a browser sends the allowed types to another site only if that site permits it.
    """
    given = request.headers.get("Content-Type", "").partition(";")[0].strip().lower()
    if given not in allowed:
        raise UnsupportedBody(
            f"Content-Type is {quoted(given)}, this route takes {' or '.join(allowed)}",
            hint=f"add -H 'Content-Type: {allowed[0]}'",
        )
    return given


def decode_json[T](body: bytes, into: type[T], config: Config = DEFAULT_CONFIG) -> T:
    """Decode ``body`` strictly as ``into``. Raises: BadRequest; RequestTooLarge, before any value is built, if it has
    more values than ``config`` allows."""
    if len(body) > min(config.max_request_objects, config.max_request_values):
        check_counts(*_count_values(body, config.max_request_values), config)
    try:
        value = msgspec.json.decode(body, type=into, strict=True)
        # Refuse duplicate field names: msgspec keeps the last value, but a proxy may have checked the first value.
        document = _decode_unique(body.decode())
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadRequest(
            f"the JSON body is not valid: {clean(str(error))}", hint="GET /openapi.json describes what each route takes"
        ) from error
    if body.count(b"{") + body.count(b"[") >= MAX_JSON_DEPTH:
        check_depth(document)
    return value


def _count_values(body: bytes, most: int) -> tuple[int, int]:
    """Count the values in JSON, and the arrays and objects among them. A count above ``most`` may be too low."""
    plain = body.replace(b"\\\\", b"").replace(b'\\"', b"") if b"\\" in body else body
    parts = plain.split(b'"', 4 * most + 1)
    if len(parts) > 4 * most + 1:  # a value has at most four quotation marks, with those of its name
        return most + 1, 0
    outside = b"0".join(parts[::2]).translate(_DIGITS_TO_ZEROS, b" \t\r\n")
    objects = outside.count(b"[") + outside.count(b"{")
    values = 1 + outside.count(b",") + objects - outside.count(b"[]") - outside.count(b"{}")
    return values + LONG_NUMBER_VALUES * outside.count(b"0" * LONG_NUMBER_DIGITS), objects


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) != len(pairs):
        raise ValueError("an object names a field twice")
    return result


def _no_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


_decode_unique = json.JSONDecoder(object_pairs_hook=_unique, parse_constant=_no_constant, parse_int=len).decode
"""Reads only the structure. Integers are not converted, because long ones take long."""


def check_depth(document: Any) -> None:
    """Raises: BadRequest if nested deeper than :data:`MAX_JSON_DEPTH`. It does not recurse."""
    level = [document]
    for _ in range(MAX_JSON_DEPTH + 1):
        level = [
            child
            for item in level
            if isinstance(item, dict | list | tuple)
            for child in (item.values() if isinstance(item, dict) else item)
        ]
        if not level:
            return
    raise BadRequest(f"the body is nested deeper than {MAX_JSON_DEPTH} levels")


class Query:
    """The parameters of a URL's query string. A name is refused if it is repeated, or if it is neither in ``known`` nor
    ``timeout_ms``. With ``ignores_others``, such an unknown name is ignored, whatever its value."""

    def __init__(self, request: web.Request, *known: str, ignores_others: bool = False) -> None:
        self._values: dict[str, str] = {}
        if not (query := request.rel_url.raw_query_string):
            return
        allowed = {*known, "timeout_ms"}
        if ignores_others:
            query = "&".join(pair for pair in query.split("&") if pair.partition("=")[0] in allowed)
        for name, value in _pairs(query):
            if name not in allowed:
                raise BadRequest(
                    f"unknown query parameter {quoted(name)}",
                    hint=f"known here: {', '.join(sorted(allowed))}",
                    reason="unknown_field",
                )
            if name in self._values:
                raise BadRequest(f"query parameter {name} is given twice")
            self._values[name] = value

    def text(self, name: str) -> str | None:
        return self._values.get(name)

    def integer(self, name: str, *, minimum: int, maximum: int) -> int | None:
        """Parse the parameter ``name`` as an integer of ASCII digits only. Returns None if the parameter is absent."""
        text = self._values.get(name)
        if text is None:
            return None
        value = int(text) if text.isascii() and text.isdecimal() and len(text) <= 16 else -1
        if not minimum <= value <= maximum:
            raise BadRequest(f"{name} must be an integer from {minimum} to {maximum}, not {quoted(text)}")
        return value

    def flag(self, name: str) -> bool:
        text = self._values.get(name, "0")
        if text not in ("0", "1", "true", "false"):
            raise BadRequest(f"{name} must be 1 or 0, not {quoted(text)}")
        return text in ("1", "true")

    def revision(self) -> int | None:
        return self.integer("if_revision", minimum=0, maximum=MAX_SAFE_INT - 1)

    def limit(self) -> int:
        return self.integer("limit", minimum=1, maximum=MAX_LIST_KEYS) or MAX_LIST_KEYS

    def consistency(self) -> ReadPolicy:
        text = self._values.get("consistency", ReadPolicy.READ_INDEX.value)
        try:
            return ReadPolicy(text)
        except ValueError:
            known = ", ".join(policy.value for policy in ReadPolicy)
            raise BadRequest(f"consistency must be one of {known}, not {quoted(text)}") from None


def _pairs(query: str) -> list[tuple[str, str]]:
    """Split the query string into names and values, and refuse invalid UTF-8. aiohttp's own parser is not used, because
    it would silently turn ``%FF`` into the text "%FF"."""
    if not query:
        return []
    try:
        return parse_qsl(query, keep_blank_values=True, errors="strict", max_num_fields=MAX_PARAMETERS)
    except UnicodeDecodeError as error:
        raise BadRequest("the query is not UTF-8", hint="percent-encode its UTF-8 bytes") from error
    except ValueError as error:
        raise BadRequest(f"the query has more than {MAX_PARAMETERS} parameters") from error


def one_header(request: web.Request, name: str) -> str | None:
    """Return the value of a header, or None if it is absent.

    Raises: BadRequest if the header is given twice, because a proxy may have used the other value.
    """
    value = request.headers.get(name)
    if value is not None and is_repeated(request, name):
        raise BadRequest(f"{name} is given twice", hint="send it once")
    return value


AnyRevision = Literal["*"]
ANY_REVISION: AnyRevision = "*"


def precondition(request: web.Request, query: Query) -> int | AnyRevision | None:
    """Return the revision that the request requires its key to have, or None if the request is unconditional. The
    revision comes from ``If-Match: "17"`` or ``?if_revision=17``. ``If-None-Match: *`` gives 0: the key must not exist.
    ``If-Match: *`` gives :data:`ANY_REVISION`: the key must exist.

    Raises: BadRequest if there are several preconditions, or if the precondition is invalid.
    """
    given: list[int | AnyRevision] = []
    match = one_header(request, "If-Match")
    if match is not None:
        given.append(ANY_REVISION if match.strip() == "*" else _revision_of_etag(match))
    absent = one_header(request, "If-None-Match")
    if absent is not None:
        if absent.strip() != "*":
            raise BadRequest("If-None-Match may only be *: the key must not exist")
        given.append(0)
    revision = query.revision()
    if revision is not None:
        given.append(revision)
    if len(given) > 1:
        raise BadRequest("give one precondition: If-Match, If-None-Match or if_revision")
    return given[0] if given else None


def _revision_of_etag(text: str) -> int:
    """Parse an ETag as a revision. Accepts ``"17"``, ``17``, and ``W/"17"``, which compressing proxies produce."""
    digits = text.strip().removeprefix("W/")
    digits = digits[1:-1] if len(digits) > 2 and digits[0] == digits[-1] == '"' else digits
    if not (digits.isascii() and digits.isdecimal() and len(digits) <= 16 and int(digits) < MAX_SAFE_INT):
        raise BadRequest(f"If-Match is a revision or *, not {quoted(text)}", hint="take the ETag of a GET")
    return int(digits)


def refuse_preconditions(request: web.Request, but: Collection[str] = ()) -> None:
    """A write must not ignore a condition. Raises: BadRequest."""
    for name in "If-Match", "If-None-Match", "If-Unmodified-Since":
        if name in request.headers and name not in but:
            hint = "If-Match and If-None-Match guard one put or delete; for other conditions on keys, use POST /v1/if"
            raise BadRequest(f"this request cannot be made conditional by {name}", hint=hint)


def has_precondition_header(request: web.Request) -> bool:
    return "If-Match" in request.headers or "If-None-Match" in request.headers


def key_in_path(request: web.Request, *, before: str = "") -> str:
    """Return the key in the path ``/v1/kv/{key}``. The key may contain slashes. For ``/v1/kv/{key}/cas``, pass
    ``before="cas"``: the key then ends before that last segment.

    The key is decoded from the raw path, because aiohttp does not decode invalid UTF-8: ``%FF`` would become the key
    "%FF". The other parts of the path may contain escapes too, as in ``/v1/%6bv/a``.

    Raises: BadRequest if the key is not UTF-8.
    """
    raw = request.rel_url.raw_path.split("/", 3)[3]
    if before:
        raw, _, last = raw.rpartition("/")
        assert unquote_to_bytes(last).decode() == before, "the route says so"
    try:
        return unquote_to_bytes(raw).decode()
    except UnicodeDecodeError as error:
        raise BadRequest("the key in the path is not UTF-8", hint="percent-encode its UTF-8 bytes") from error


def node_id_in_path(request: web.Request) -> str:
    node_id = request.match_info["id"]
    if not is_node_id(node_id):
        raise BadRequest(f"{quoted(node_id)} is not a node id", hint="use 1 to 63 of [A-Za-z0-9._-]")
    return node_id
