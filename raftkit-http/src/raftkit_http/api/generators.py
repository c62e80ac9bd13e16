"""Adjusts the schemas of an OpenAPI document to how generators of clients read them."""

from collections.abc import Collection, Iterator
from typing import Any

import msgspec

Json = dict[str, Any]


def for_generators(document: Json, omitting: Collection[str] = ()) -> Json:
    """Return an adjusted copy. ``omitting`` names the schemas of responses that leave out fields with their default."""
    document = msgspec.json.decode(msgspec.json.encode(document), type=Json)
    named = document["components"]["schemas"]
    operations = [each for methods in document["paths"].values() for each in methods.values()]
    bodies = [each.get("requestBody", {}) for each in operations]
    responses = [each for operation in operations for each in operation["responses"].values()]
    parameters = [each["schema"] for operation in operations for each in operation["parameters"]]
    for schema in _within([*named.values(), *_contents([*bodies, *responses]), *parameters]):
        _adjust(schema)
    optional = [named[name] for name in {*omitting, *_names_in(_contents(bodies), named)}]
    for schema in _within([*_contents(bodies), *optional]):
        # A generator takes a field with a default for one that is always present, or it always sends that default.
        if "default" in schema:
            default = msgspec.json.encode(schema.pop("default")).decode()
            schema["description"] = f"{schema.get('description', '')} Default: {default}.".strip()
    return document


def _adjust(schema: Json) -> None:
    if schema.get("type") == "integer":
        schema.setdefault("format", "int64")  # or Java takes 32 bits
    if "pattern" in schema:
        schema["pattern"] = schema["pattern"].replace(r"\Z", "$")  # a regular expression of JavaScript
    if schema.get("items") is False:
        del schema["items"]  # for a tuple it only repeats maxItems, and generators refuse it


def _contents(messages: list[Json]) -> list[Json]:
    return [media.get("schema", {}) for each in messages for media in each.get("content", {}).values()]


def _within(schemas: Collection[Any]) -> Iterator[Json]:
    """These schemas and those inside them. A field or an example with the name of a keyword is not a schema."""
    for schema in schemas:
        if isinstance(schema, dict):
            yield schema
            yield from _within(schema.get("properties", {}).values())
            yield from _within([schema.get(word) for word in ("items", "additionalProperties", "propertyNames")])
            for word in "anyOf", "oneOf", "allOf", "prefixItems":
                yield from _within(schema.get(word, ()))


def _names_in(schemas: list[Json], named: Json) -> set[str]:
    """The named schemas to which these refer, directly or not."""
    found: set[str] = set()
    while new := {each.get("$ref", "").rpartition("/")[2] for each in _within(schemas)} & named.keys() - found:
        found |= new
        schemas = [named[name] for name in new]
    return found
