"""Writes the Python API as Markdown, from signatures and docstrings."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import msgspec

import raftkit_core
import raftkit_http
from raftkit_core import instrument, recipes, testing
from raftkit_core.network import interface as network
from raftkit_core.plugins import registry, url
from raftkit_core.state_machine import interface as machine
from raftkit_core.state_machine import simple
from raftkit_core.storage import interface as storage
from raftkit_core.storage.identity import check_store_identity
from raftkit_core.testing.conformance import kit, log_case, machine_case
from raftkit_core.types import adapter, entry, identity, kv, response, security, snapshot

ROLE = re.compile(r":\w+:`[~.]?([^`]+)`")
FIRST = ("open_raft", "Raft", "Replicated", "command", "query", "Config")
CODE = re.compile(r"::\n\n((?:    .*\n|\n)+)")


def named(module: ModuleType) -> list[tuple[str, Any]]:
    """What the package exports, without its modules."""
    found = [(name, getattr(module, name)) for name in getattr(module, "__all__", ())]
    found = [(name, thing) for name, thing in found if inspect.isclass(thing) or inspect.isroutine(thing)]
    return sorted(found, key=lambda pair: FIRST.index(pair[0]) if pair[0] in FIRST else len(FIRST))


def defined(*modules: ModuleType) -> list[tuple[str, Any]]:
    """The public classes of modules."""
    return [
        (name, thing)
        for module in modules
        for name, thing in vars(module).items()
        if inspect.isclass(thing) and thing.__module__ == module.__name__ and not name.startswith("_")
    ]


def sections() -> dict[str, list[tuple[str, Any]]]:
    return {
        "raftkit_core": named(raftkit_core),
        "raftkit_core.recipes": named(recipes),
        "raftkit_core.types: commands, results, entries": defined(
            kv, response, entry, identity, security, snapshot, adapter
        ),
        "raftkit_http": named(raftkit_http),
        "raftkit_core.testing": named(testing),
        "raftkit_core.testing.conformance: what an adapter's test may override": defined(kit, log_case, machine_case),
        "raftkit_core.state_machine: contracts of state machines": defined(machine, simple),
        "raftkit_core.storage.interface: contracts of storage": defined(storage),
        "raftkit_core.storage.identity": [("check_store_identity", check_store_identity)],
        "raftkit_core.network.interface: contracts of networks": defined(network),
        "raftkit_core.plugins, raftkit_core.instrument: what hooks get and give": defined(registry, url, instrument),
    }


def render() -> str:
    lines: list[str] = []
    for title, things in sections().items():
        if things:
            lines += [f"## {title}", ""]
            for name, thing in things:
                lines += [f"### {name}", "", *_described(name, thing)]
    return "\n".join(lines)


def _described(name: str, thing: Any) -> Iterator[str]:
    """Fields, and methods without a description, stand within the class; the other methods have headings."""
    if not inspect.isclass(thing):
        yield from _code(signature(name, thing))
        yield from (markdown_of(thing.__doc__), "")
        return
    fields, methods = fields_of(thing), list(_methods(thing))
    body = [f"    {line}" for how, about in fields.values() for line in [*_comment(about), how]]
    body += [f"    {line}" for _, how, about in methods if not about for line in _undescribed(how).split("\n")]
    yield from _code("\n".join([f"class {name}:" if body else f"class {name}", *body]))
    if text := markdown_of(thing.__doc__):
        yield from (text, "")
    for member, how, about in methods:
        if about:
            yield from (f"#### {name}.{member}", "", *_code(how), about, "")


def _undescribed(how: str) -> str:
    return f"{how}: ..." if " def " in f" {how}" else how


def _code(text: str) -> tuple[str, ...]:
    return ("```py", text, "```", "")


def _comment(text: str) -> list[str]:
    return textwrap.wrap(" ".join(text.split()), 84, initial_indent="# ", subsequent_indent="# ")


def _methods(cls: type) -> Iterator[tuple[str, str, str]]:
    """Name, signature and description of every public method and property."""
    for name in dict.fromkeys(name for base in cls.__mro__ if _is_ours(base) for name in vars(base)):
        value = inspect.getattr_static(cls, name)
        if name.startswith(("_", "test_")):  # the cases of the kits are the clauses of the contracts
            continue
        if isinstance(value, property):
            yield name, f"{name}: {value.fget.__annotations__['return']}", markdown_of(_docstring(cls, name))
        elif isinstance(value, staticmethod | classmethod) or inspect.isroutine(value):
            yield name, signature(name, getattr(value, "__func__", value)), markdown_of(_docstring(cls, name))


def _docstring(cls: type, name: str) -> str | None:
    """The nearest one in our own classes: those of the standard library differ between Pythons."""
    members = [vars(base)[name] for base in cls.__mro__ if _is_ours(base) and name in vars(base)]
    return next((text for member in members if (text := getattr(member, "__func__", member).__doc__)), None)


def _is_ours(cls: type) -> bool:
    return cls.__module__.startswith("raftkit_")


def fields_of(cls: type) -> dict[str, tuple[str, str]]:
    """Declaration and description of the fields of structs, and of attributes that have a description or a type."""
    found: dict[str, tuple[str, str]] = {}
    for base in cls.__mro__:
        if not _is_ours(base):
            continue
        (tree,) = ast.parse(textwrap.dedent(inspect.getsource(base))).body
        assert isinstance(tree, ast.ClassDef)
        bodies = [tree.body, *(each.body for each in tree.body if getattr(each, "name", "") == "__init__")]
        for body in bodies:
            for each, after in zip(body, [*body[1:], None], strict=True):
                about = after.value.value if _is_text(after) else ""
                target = each.target if isinstance(each, ast.AnnAssign) else None
                if isinstance(each, ast.Assign) and (about or isinstance(each.targets[0], ast.Attribute)):
                    target = each.targets[0]
                name = ast.unparse(target).removeprefix("self.") if target is not None else "_"
                if name.isidentifier() and not name.startswith("_"):
                    found.setdefault(name, (_declared(cls, name, each), markdown_of(about)))
    return found


def _is_text(node: Any) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)


def _declared(cls: type, name: str, node: ast.AnnAssign | ast.Assign) -> str:
    if isinstance(node, ast.Assign):
        return name
    default = f" = {ast.unparse(node.value)}" if node.value is not None and issubclass(cls, msgspec.Struct) else ""
    return f"{name}: {ast.unparse(node.annotation)}{default}"


def signature(name: str, function: Any) -> str:
    """On one line if it is short, else with a line for each argument."""
    node = ast.parse(textwrap.dedent(inspect.getsource(inspect.unwrap(function)))).body[0]
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef), name
    node.name, node.decorator_list, node.body = name, [], [ast.Pass()]
    node.args.posonlyargs, node.args.args = (
        [each for each in some if each.arg not in ("self", "cls")] for some in (node.args.posonlyargs, node.args.args)
    )
    is_wrapped = inspect.unwrap(function) is not function
    if is_wrapped and "return" in function.__annotations__:  # a decorator may have changed it
        node.returns = ast.parse(function.__annotations__["return"], mode="eval").body
    text = ast.unparse(node).removesuffix(":\n    pass")
    if is_wrapped and not inspect.iscoroutinefunction(function):
        text = text.removeprefix("async ")
    arguments = _arguments(node.args)
    head, tail = text.split(f"({ast.unparse(node.args)})", 1)
    if len(text) <= 100:
        return f"{head}({', '.join(arguments)}){tail}"
    return "\n".join([f"{head}(", *(f"    {argument}," for argument in arguments), f"){tail}"])


def _arguments(arguments: ast.arguments) -> list[str]:
    """Each argument as it is written, with ``*`` and ``/``."""
    parts, depth = [""], 0
    for letter in ast.unparse(arguments):
        depth += (letter in "([{") - (letter in ")]}")
        if letter == "," and not depth:
            parts.append("")
        else:
            parts[-1] += letter
    return [re.sub(r"^(\w+: [^=]+)=", r"\1 = ", part.strip()) for part in parts if part.strip()]


def markdown_of(docstring: str | None) -> str:
    text = ROLE.sub(r"`\1`", inspect.cleandoc(docstring or "") + "\n").replace("``", "`")
    return CODE.sub(lambda code: ":\n\n```py\n" + textwrap.dedent(code[1]).strip() + "\n```\n\n", text).strip()
