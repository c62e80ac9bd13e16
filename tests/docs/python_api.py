"""Writes the Python API as Markdown: every name in an ``__all__``, with its signature and docstring."""

from __future__ import annotations

import ast
import inspect
import re
import sys
import textwrap
from collections import defaultdict
from collections.abc import Iterator
from fnmatch import fnmatchcase
from functools import cache
from importlib import import_module
from itertools import groupby
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec

from raftkit_core.errors import RaftError

ROOT = Path(__file__).resolve().parents[2]
ROLE = re.compile(r":\w+:`[~.]?([^`]+)`")
FIRST = (
    *("open_raft", "Raft", "Replicated", "command", "query", "Config"),
    *("RaftLogStorage", "RaftStateMachine", "RaftNetwork", "RaftNetworkFactory"),
)
CODE = re.compile(r"::\n\n((?:    .*\n|\n)+)")

SHOWS_INTERNALS = ("Inside",)
"""Classes whose purpose is to show internal objects to tests."""

PAGES = {
    "applications": (
        "raftkit_core",
        "raftkit_http",
        "raftkit_core.recipes",
        "raftkit_core.errors",
        "raftkit_core.config",
        "raftkit_core.sessions.client",
        "raftkit_core.types.kv",
        "raftkit_core.types.keys",
        "raftkit_core.types.response",
        "raftkit_core.types.session",
        "raftkit_core.types.security",
        "raftkit_core.kv.watch",
        "raftkit_core.replicated.calls",
        "raftkit_core.locks.blocking",
        "raftkit_core.services.*",
        "raftkit_core.node.*",
        "raftkit_core.client.*",
    ),
    "monitoring": (
        "raftkit_core.admin.status",
        "raftkit_core.admin.health",
        "raftkit_core.instrument",
        "raftkit_core.runtime.metrics",
        "raftkit_core.runtime.stats",
        "raftkit_core.types.metrics",
        "raftkit_core.types.space",
        "raftkit_core.types.divergence",
    ),
    "testing": ("raftkit_core.testing", "raftkit_core.testing.*"),
    "plugins": (
        "raftkit_core.storage.interface",
        "raftkit_core.state_machine.interface",
        "raftkit_core.network.interface",
        "raftkit_core.plugins",
        "raftkit_core.plugins.*",
        "raftkit_core.state_machine.*",
        "raftkit_core.storage.*",
        "raftkit_core.network.*",
        "raftkit_core.admin.client",
        "raftkit_cli.plugin_api",
        "raftkit_core.types.*",
        "raftkit_sqlite",
        "raftkit_http.api",
    ),
    "adapter_helpers": ("*",),
}
"""The modules of each page, in order. A module is documented on the first page that lists it, and a name under the
first module that exports it."""


@cache
def public_modules() -> list[ModuleType]:
    """The modules that have an ``__all__``, in the order of the pages."""
    files = [file for file in ROOT.glob("raftkit-*/src/**/*.py") if "\n__all__ = " in file.read_text()]
    names = sorted(
        ".".join(file.with_suffix("").relative_to(ROOT).parts[2:]).removesuffix(".__init__") for file in files
    )
    patterns = [pattern for page in PAGES.values() for pattern in page]
    names.sort(key=lambda name: next(at for at, pattern in enumerate(patterns) if fnmatchcase(name, pattern)))
    return [import_module(name) for name in names]


def public_names() -> Iterator[tuple[ModuleType, str, Any]]:
    for module in public_modules():
        for name in sorted(module.__all__, key=lambda name: FIRST.index(name) if name in FIRST else len(FIRST)):
            yield module, name, getattr(module, name)


@cache
def _public_ids() -> set[int]:
    return {id(thing) for _, _, thing in public_names()}


def page_of(module: ModuleType) -> str:
    return next(
        page for page, patterns in PAGES.items() if any(fnmatchcase(module.__name__, each) for each in patterns)
    )


def render(page: str) -> str:
    lines: list[str] = []
    homes: dict[int, str] = {}
    for module, names in groupby(public_names(), key=lambda each: each[0]):
        described, values, elsewhere = [], [], defaultdict(list)
        for _, name, thing in names:
            if inspect.ismodule(thing):
                continue
            if not (inspect.isclass(thing) or inspect.isroutine(thing)) or not _is_ours(thing):
                values.append(name)
            elif (home := homes.setdefault(id(thing), module.__name__)) != module.__name__:
                elsewhere[home].append(f"`{name}`")
            elif inspect.isclass(thing) and issubclass(thing, RaftError) and thing is not RaftError:
                elsewhere["[Errors](../errors.md)"].append(f"`{name}`")
            else:
                described.append((name, thing))
        if page_of(module) == page:
            values = [line for name in values for line in _value(module, name)]
            lines += [f"## {module.__name__}", "", *(_code("\n".join(values)) if values else ())]
            for home, listed in elsewhere.items():
                lines += [f"{', '.join(listed)}: see {home if home.startswith('[') else f'`{home}`'}.", ""]
            lines += [line for name, thing in described for line in (f"### {name}", "", *_described(name, thing, page))]
    return "\n".join(lines)


@cache
def _tree(module: ModuleType) -> ast.Module:
    return ast.parse(inspect.getsource(module))


@cache
def _definition(cls: type) -> ast.ClassDef:
    """Unlike ``inspect.getsource``, this does not parse the module again for each class."""
    tree: Any = _tree(sys.modules[cls.__module__])
    for name in cls.__qualname__.split("."):
        tree = next(node for node in ast.walk(tree) if isinstance(node, ast.ClassDef) and node.name == name)
    return tree


def _value(module: ModuleType, name: str) -> list[str]:
    """A constant or a type alias as it is written, with its description."""
    body = _tree(module).body
    for each, after in zip(body, [*body[1:], None], strict=True):
        target = each.targets[0] if isinstance(each, ast.Assign) else getattr(each, "target", None)
        if target is not None and ast.unparse(target) == name:
            text = f"{name} = {ast.unparse(each.value)}"
            about = markdown_of(after.value.value) if _is_text(after) else ""
            return [*_comment(about), *textwrap.wrap(text, 100, subsequent_indent="    ")]
    return [name]


def unexported_results() -> dict[type, str]:
    """Find raftkit classes that a public call or field returns but no module exports. Maps each class to that call."""
    found = {}
    for _, name, thing in public_names():
        for member, annotation, module in _results(thing) if name not in SHOWS_INTERNALS else ():
            for word in re.findall(r"\w+", annotation):
                result = getattr(sys.modules[module], word, None)
                if inspect.isclass(result) and _is_ours(result) and id(result) not in _public_ids():
                    found.setdefault(result, f"{name}.{member}")
    return found


def _results(thing: Any) -> Iterator[tuple[str, str, str]]:
    """Name, annotated result and module of a function, or of each public method, property and field of a class."""
    if inspect.isfunction(thing):
        yield thing.__name__, str(thing.__annotations__.get("return", "")), inspect.unwrap(thing).__module__
    for base in filter(_is_ours, thing.__mro__ if inspect.isclass(thing) else ()):
        if issubclass(base, msgspec.Struct):
            fields = inspect.get_annotations(base).items()
            yield from ((name, str(annotation), base.__module__) for name, annotation in fields)
        for name, member in vars(base).items():
            if not name.startswith(("_", "test_")):
                yield from _results(
                    member.fget if isinstance(member, property) else getattr(member, "__func__", member)
                )


def _described(name: str, thing: Any, page: str) -> Iterator[str]:
    """Yield the Markdown for one name. Fields and undocumented methods are listed inside the class definition, and each
    documented method gets its own heading. Only the page for applications repeats what a public base class has."""
    if not inspect.isclass(thing):
        yield from _code(signature(name, thing))
        yield from (markdown_of(thing.__doc__), "")
        return
    bases = _public_bases(thing)
    shown_there = [] if page == "applications" else bases
    inherited_fields = [item for base in shown_there for item in fields_of(base).items()]
    inherited_methods = [each for base in shown_there for each in _methods(base)]
    fields = dict(item for item in fields_of(thing).items() if item not in inherited_fields)
    methods = [*_constructor(thing), *(each for each in _methods(thing) if each not in inherited_methods)]
    name_and_bases = f"{name}({', '.join(base.__name__ for base in bases)})" if bases else name
    body = [f"    {line}" for how, about in fields.values() for line in [*_comment(about), how]]
    body += [f"    {line}" for _, how, about in methods if not about for line in _undescribed(how).split("\n")]
    yield from _code("\n".join([f"class {name_and_bases}{':' if body else ''}", *body]))
    if text := markdown_of(thing.__doc__):
        yield from (text, "")
    for member, how, about in methods:
        if about:
            yield from (f"#### {name}.{member}", "", *_code(how), about, "")


def _public_bases(cls: type) -> list[type]:
    """The nearest classes of raftkit that ``cls`` derives from, and that a module exports."""
    bases = [base for base in cls.__mro__[1:] if id(base) in _public_ids()]
    return [base for base in bases if not any(base in other.__mro__[1:] for other in bases)]


def _constructor(cls: type) -> Iterator[tuple[str, str, str]]:
    """The ``__init__`` of a class, if it is written out, has arguments, and needs no internal class as one."""
    function = cls.__init__
    if not _is_ours(function) or function.__code__.co_filename.startswith("<"):
        return
    named = [function.__globals__.get(word) for word in re.findall(r"\w+", str([*function.__annotations__.values()]))]
    if len(inspect.signature(function).parameters) > 1 and not any(
        inspect.isclass(each) and _is_ours(each) and id(each) not in _public_ids() for each in named
    ):
        yield "__init__", signature("__init__", function), ""


def _undescribed(how: str) -> str:
    return f"{how}: ..." if re.search(r"\bdef ", how) else how


def _code(text: str) -> tuple[str, ...]:
    return ("```py", text, "```", "")


def _comment(text: str) -> list[str]:
    return textwrap.wrap(" ".join(text.split()), 84, initial_indent="# ", subsequent_indent="# ")


def _methods(cls: type) -> Iterator[tuple[str, str, str]]:
    """Name, signature and description of every public method and property."""
    for name in dict.fromkeys(name for base in cls.__mro__ if _is_ours(base) for name in vars(base)):
        value = inspect.getattr_static(cls, name)
        if name.startswith(("_", "test_")):  # skip private methods and the test cases of the conformance kits
            continue
        if isinstance(value, property):
            yield name, f"{name}: {value.fget.__annotations__['return']}", markdown_of(_docstring(cls, name))
        elif inspect.isfunction(function := getattr(value, "__func__", value)) and _is_ours(function):
            mark = "@abstractmethod\n" if getattr(function, "__isabstractmethod__", False) else ""
            yield name, mark + signature(name, function), markdown_of(_docstring(cls, name))


def _docstring(cls: type, name: str) -> str | None:
    """Return the docstring of the member ``name`` from the nearest raftkit class in the MRO.

    Docstrings inherited from the standard library are ignored, because they differ between Python versions.
    """
    members = [vars(base)[name] for base in cls.__mro__ if _is_ours(base) and name in vars(base)]
    return next((text for member in members if (text := getattr(member, "__func__", member).__doc__)), None)


def _is_ours(thing: Any) -> bool:
    return str(getattr(thing, "__module__", "")).startswith("raftkit_")


def fields_of(cls: type) -> dict[str, tuple[str, str]]:
    """Declaration and description of the fields of structs, and of attributes that have a description or a type."""
    found: dict[str, tuple[str, str]] = {}
    for base in cls.__mro__:
        if not _is_ours(base):
            continue
        tree = _definition(base)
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
    """Format a signature on one line if it is short, else with one line for each argument."""
    node = ast.parse(textwrap.dedent(inspect.getsource(inspect.unwrap(function)))).body[0]
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef), name
    node.name, node.decorator_list, node.body = name, [], [ast.Pass()]
    node.args.posonlyargs, node.args.args = (
        [each for each in some if each.arg not in ("self", "cls")] for some in (node.args.posonlyargs, node.args.args)
    )
    is_wrapped = inspect.unwrap(function) is not function
    if is_wrapped and "return" in function.__annotations__:  # a decorator may have changed the return type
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
