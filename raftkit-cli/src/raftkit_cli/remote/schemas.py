"""Reads the JSON Schemas by which a node describes the parameters of its methods."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from raftkit_core.types.methods import DEFINITIONS

Schema = Mapping[str, Any]

JSON_TYPES: dict[type, str] = {
    type(None): "null",
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
}


class Number(str):
    """A number with a fraction or an exponent, as it was written."""


def choices_of(schema: Schema, definitions: Mapping[str, Schema]) -> Iterator[Schema]:
    """Yield the alternatives of a union, with references resolved. Each has a ``type``, unless it allows any value."""
    if "$ref" in schema:
        yield from choices_of(definitions[schema["$ref"].removeprefix(DEFINITIONS)], definitions)
    elif members := schema.get("anyOf") or schema.get("oneOf"):
        for member in members:
            yield from choices_of(member, definitions)
    elif "enum" in schema or "const" in schema:
        for value in schema.get("enum") or [schema.get("const")]:
            yield {"type": JSON_TYPES[type(value)], "const": value}
    else:
        yield schema


def choices_at(key: str | int, choices: Sequence[Schema], definitions: Mapping[str, Schema]) -> list[Schema]:
    """Return the alternatives that ``choices`` have for a field, key or position."""
    found: list[Schema] = []
    for choice in choices:
        if isinstance(key, str):
            inner = choice.get("properties", {}).get(key, choice.get("additionalProperties"))
        else:
            positions = choice.get("prefixItems", ())
            inner = positions[key] if key < len(positions) else choice.get("items")
        if isinstance(inner, dict):
            found += choices_of(inner, definitions)
    return found


def format_of(choice: Schema) -> str:
    return str(choice.get("format") or choice.get("x-format", ""))


def kind_of(choice: Schema) -> str:
    return "decimal" if choice.get("format") == "decimal" else str(choice.get("type", "any"))


def may_describe(choice: Schema, record: Mapping[str, Any]) -> bool:
    """Whether ``record`` has the required fields and the tag of this member of a union."""
    for name, field in choice.get("properties", {}).items():
        tags = [field["const"]] if "const" in field else field.get("enum", ())
        if len(tags) == 1 and name in record and str(record[name]) != str(tags[0]):
            return False
    return all(name in record for name in choice.get("required", ()))
