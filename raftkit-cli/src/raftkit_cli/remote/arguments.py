"""Converts the words ``NAME=VALUE`` of ``raftkit call`` to the JSON arguments of a method, by its declared types.

Only the kind of JSON value is chosen here. The node checks the value against the exact type.
"""

import base64
import json
import math
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import cache
from typing import Any, NoReturn

import msgspec

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.remote.row_values import RowValues, ValueWarnings
from raftkit_cli.remote.schemas import JSON_TYPES, Number, Schema, choices_at, choices_of, kind_of, may_describe
from raftkit_core.types.methods import PARTIAL, MethodInfo, ParameterInfo
from raftkit_core.types.units import MonthsOrMinutes, parse_duration_s

_KEYWORD_VALUES = {"true": True, "false": False, "null": None, "none": None}
_EXAMPLES = {"array": "'[…]'", "object": "'{…}'"}


def signature(method: MethodInfo) -> str:
    """The name and the parameters of a method, as in Python: ``add(item: str, count: int = 1)``."""
    return f"{method.name}({', '.join(map(_declaration, method.parameters))})"


def _declaration(parameter: ParameterInfo) -> str:
    if parameter.required:
        return f"{parameter.name}: {parameter.type}"
    default = _literal(parameter.schema["default"]) if "default" in parameter.schema else "…"
    return f"{parameter.name}: {parameter.type} = {default}"


def _literal(value: Any) -> str:
    """Format decoded JSON as Python writes it, with ``None`` for ``null``."""
    if isinstance(value, list):
        return f"[{', '.join(map(_literal, value))}]"
    if isinstance(value, dict):
        return f"{{{', '.join(f'{_literal(key)}: {_literal(each)}' for key, each in value.items())}}}"
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else repr(value)


def parse_arguments(method: MethodInfo, words: Sequence[str], definitions: Mapping[str, Schema]) -> dict[str, Any]:
    """Return the arguments that ``words`` give, by name. ``NAME:=VALUE`` gives JSON, whatever the declared type.

    Raises: CliError.
    """
    parameters = {parameter.name: parameter for parameter in method.parameters}
    arguments: dict[str, Any] = {}

    def refuse(problem: str) -> NoReturn:
        raise CliError("USAGE", problem, hint=f"give NAME=VALUE for {signature(method)}")

    for word in words:
        left, equals, text = word.partition("=")
        name = left.removesuffix(":")
        if not equals:
            refuse(f"the argument {word[:60]!r} has no name")
        if name not in parameters:
            refuse(f"{method.name}() has no parameter {name[:60]!r}")
        if name in arguments:
            refuse(f"{name} is given twice")
        choices = list(choices_of(parameters[name].schema, definitions))
        if "str" in parameters[name].type.split(" | "):  # the word null is text here
            choices = [choice for choice in choices if choice.get("type") != "null"]
        try:
            data = parse_json(text, Number) if left != name else _value(text, choices)
            data = RowValues(choices, definitions, ValueWarnings(), name).checked(data)
            arguments[name] = with_numbers(data, choices, definitions, _finite)
        except ValueError as error:
            detail = f": {error}" if str(error) else ""
            refuse(f"{name} must be {parameters[name].type}, not {text[:60]!r}{detail}")
    if missing := [name for name, parameter in parameters.items() if parameter.required and name not in arguments]:
        refuse(f"{method.name}() needs {', '.join(missing)}")
    return arguments


def _value(text: str, choices: Sequence[Schema]) -> Any:
    """Convert ``text`` to a value of one of ``choices``. If both text and another type fit, the other type wins.
    Raises: ValueError."""
    if any("type" not in choice for choice in choices):
        with suppress(ValueError):
            return parse_json(text, Number)
        return _text(text, {})
    kinds = {choice["type"] for choice in choices}
    texts = [choice for choice in choices if choice["type"] == "string" and choice.get("const", text) == text]
    with suppress(ValueError):
        value = _scalar(text)
        kind = JSON_TYPES[type(value)]
        fits = any(
            choice["type"] in (kind, "number" if kind == "integer" else kind) and choice.get("const", value) == value
            for choice in choices
        )
        if fits:
            return value
    if kinds & _EXAMPLES.keys() and text.lstrip().startswith(("[", "{")):
        return parse_json(text, Number)
    if texts:
        return _text(text, texts[0])
    if constants := [str(choice["const"]) for choice in choices if "const" in choice]:
        raise ValueError(f"choose one of {', '.join(constants)}")
    if examples := [example for kind, example in _EXAMPLES.items() if kind in kinds]:
        raise ValueError(f"write it as JSON, {' or '.join(examples)}")
    raise ValueError("write true or false" if "boolean" in kinds else "")


def _scalar(text: str) -> Any:
    """Parse a number, a truth value or null. Raises: ValueError."""
    if text.lower() in _KEYWORD_VALUES:
        return _KEYWORD_VALUES[text.lower()]
    with suppress(ValueError):
        return int(text)
    return _finite(text)


def _finite(text: str) -> float:
    if not math.isfinite(number := float(text)):
        raise ValueError(f"JSON has no {text}")
    return number


def _text(text: str, schema: Schema) -> str:
    """Return the JSON string for ``text``. JSON has bytes in base64, and durations in ISO 8601. Raises: ValueError."""
    if schema.get("contentEncoding") == "base64":
        return base64.b64encode(text.encode("utf-8", "surrogateescape")).decode()
    if schema.get("format") == "duration":
        try:
            return f"PT{parse_duration_s(text):f}S"
        except MonthsOrMinutes:
            raise
        except ValueError:
            pass  # the node reads ISO 8601
    return _utf8(text)


def _utf8(text: str) -> str:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError("it is not UTF-8") from None
    return text


def exact_float(text: str) -> float:
    """Parse a number that may be meant as a decimal. Raises: ValueError if it would lose digits on its way."""
    number = _finite(text)
    with suppress(ArithmeticError):  # an exponent that no decimal has
        if Decimal(repr(number)) == Decimal(text):
            return number
    raise ValueError(f"the number {text[:60]} would become {number}; write a decimal in double quotes")


def _as_written(text: str) -> float | msgspec.Raw:
    """Leave it to the node to read a number that has more digits than its float. Raises: ValueError."""
    number = _finite(text)
    with suppress(ArithmeticError):  # an exponent that no decimal has
        if (exact := Decimal(text)).compare_total(Decimal(repr(number))):
            return msgspec.Raw(f"{exact:e}")
    return number


def with_numbers(
    data: Any,
    choices: Sequence[Schema],
    definitions: Mapping[str, Schema],
    untyped: Callable[[str], Any] = exact_float,
) -> Any:
    """Give each number in ``data`` the JSON form of its declared type: a decimal becomes text, which keeps its digits.
    ``untyped`` reads a :class:`Number` whose type is in doubt, unless only the node knows that type. Raises:
    ValueError."""

    def inner(key: str | int, each: Any) -> Any:
        if type(each) not in (Number, dict, list) and not (
            type(each) is int and (each in (0, 1) or abs(each) >= 2**63)
        ):
            return each
        return with_numbers(each, choices_at(key, choices, definitions), definitions, untyped)

    if any(PARTIAL in each for each in choices):
        untyped = _as_written
    if type(data) is dict:
        if data.keys() == {"maxlen", "items"} and set(map(kind_of, choices)) - {"null"} == {"array"}:  # a deque
            return data | {"items": with_numbers(data["items"], choices, definitions, untyped)}
        if len(choices) > 1:
            choices = [each for each in choices if may_describe(each, data)] or choices
        if described := [each for each in choices if _has_fields(each, data)]:
            choices = described
        elif choices:  # a validator or a root model may take another form
            untyped = _as_written
        return {name: inner(name, each) for name, each in data.items()}
    if type(data) is list:
        if len(choices) > 1:
            choices = [each for each in choices if _has_tag(each, data)] or choices
        return [inner(at, each) for at, each in enumerate(data)]
    if type(data) not in (Number, int):
        return data
    kinds = set(map(kind_of, choices)) & {"decimal", "number", "integer", "boolean", "any"}
    if kinds == {"decimal"} or (kinds == {"decimal", "integer"} and type(data) is Number):
        return str(data)
    if type(data) is int:
        return bool(data) if kinds == {"boolean"} and data in (0, 1) else data  # SQLite has no truth values
    if kinds == {"integer"} and (whole := re.fullmatch(r"(-?\d+)\.0+", data)):
        return int(whole[1])
    return _finite(data) if "number" in kinds and "decimal" not in kinds else untyped(str(data))


def _has_tag(choice: Schema, items: list[Any]) -> bool:
    """Whether an array begins with the tag of this member of a union, if that has one."""
    tags = (choice.get("prefixItems") or [{}])[0].get("enum", ())
    return len(tags) != 1 or items[:1] == list(tags)


def _has_fields(choice: Schema, record: Mapping[str, Any]) -> bool:
    """Whether ``choice`` is an object that declares or allows every field of ``record``."""
    is_open = "properties" not in choice or choice.get("additionalProperties")
    return kind_of(choice) in ("object", "any") and bool(is_open or record.keys() <= choice["properties"].keys())


@cache
def json_decoder(parse_float: Callable[[str], Any]) -> json.JSONDecoder:
    return json.JSONDecoder(parse_constant=_finite, parse_float=parse_float, object_pairs_hook=_unique)


def parse_json(text: str, parse_float: Callable[[str], Any] = _finite) -> Any:
    """Raises: ValueError, including for NaN and for a field that is named twice."""
    try:
        return json_decoder(parse_float).decode(_utf8(text))
    except (json.JSONDecodeError, RecursionError) as error:
        raise ValueError(f"it is not valid JSON ({error})") from None


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(found := dict(pairs)) < len(pairs):
        raise ValueError("an object names a field twice")
    return found
