"""A class and its errors under pickle, copy, help, mocks, pytest and the garbage collector."""

import asyncio
import copy
import inspect
import io
import json
import pickle
import pydoc
import subprocess
import sys
import threading
import traceback
import warnings
from concurrent.futures.process import _ExceptionWithTraceback
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from raftkit_core import Replicated, command, errors, query
from raftkit_core.errors import ConfigError, RaftError
from raftkit_core.recipes import WorkQueue
from raftkit_core.replicated.tracking import containers
from raftkit_core.testing import rehearse
from raftkit_http import status_of

pytest_plugins = ["pytester"]


class OutOfStock(Exception):
    def __init__(self, item, left):
        super().__init__(item, left)
        self.item, self.left = item, left


@dataclass
class TooLate(Exception):
    order: int
    days: int


class Missing(Exception):
    def __init__(self, item):
        super().__init__(f"there is no {item}")
        self.item = item


class Busy(Exception):
    """Has an attribute that can be neither sent nor pickled."""

    def __init__(self, item, left):
        super().__init__(f"{left} of {item}")
        self.item, self.left, self.lock = item, left, threading.Lock()

    def __reduce__(self):
        return Busy, (self.item, self.left)


class Internal(Exception):
    def __reduce__(self):
        return RuntimeError, self.args


class Coded(Exception):
    __slots__ = ("code",)

    def __init__(self, text):
        super().__init__(text)
        self.code = 7


class Versioned(Exception):
    def __reduce__(self):
        return Versioned, self.args, 2

    def __setstate__(self, version):
        self.version = version


OWN_WAYS = {
    "reduce": (lambda: Busy("bolt", 1), lambda made: not made.lock.locked() and status_of(made) == 409),
    "other class": (lambda: Internal("no"), lambda made: type(made) is RuntimeError),
    "slots": (lambda: Coded("no"), lambda made: made.code == 7),
    "state": (lambda: Versioned("no"), lambda made: made.version == 2),
}
ERRORS = {
    "formatted": lambda: Missing("bolt"),
    "two arguments": lambda: OutOfStock("bolt", 0),
    "dataclass": lambda: TooLate(7, 31),
    "built in": lambda: ValueError("no"),
    "bug": lambda: AssertionError("no"),
}


class Shop(Replicated, name="shop/1", run_on="leader"):
    stock: dict[str, int]
    jobs: WorkQueue[str]

    @command
    def add(self, item: str, count: int = 1) -> int:
        """Put items into stock."""
        self.stock[item] += count
        return self.stock[item]

    @command
    def fail(self, kind: str) -> None:
        raise ERRORS[kind]() if kind in ERRORS else OWN_WAYS[kind][0]()

    @query
    def count(self, item: str) -> int:
        return self.stock.get(item, 0)


BUGS = {
    "key": lambda: {}["bolt"],
    "library": lambda: json.loads("{"),  # the caller cannot rebuild its class
    "byte": lambda: b"a\xff".decode(),
    "characters": lambda: "aäö".encode("ascii"),
    "syntax": lambda: compile("(", "rule", "eval"),
}


class Buggy(Replicated, name="buggy/1", run_on="leader"):
    @command
    def write(self, bug: str) -> None:
        BUGS[bug]()

    @query
    def read(self, bug: str) -> None:
        BUGS[bug]()


def through_pickle(error):
    return pickle.loads(pickle.dumps(error))  # noqa: S301


def through_a_pool(error):
    return through_pickle(_ExceptionWithTraceback(error, None))


COPIES = [copy.copy, copy.deepcopy, through_pickle, through_a_pool]


def described(error):
    return type(error), vars(error), str(error), error.args, status_of(error)


@pytest.mark.parametrize("make_copy", COPIES)
@pytest.mark.parametrize("kind", ERRORS)
def test_the_exception_of_a_method_can_be_copied_twice(kind, make_copy):
    with pytest.raises(type(original := ERRORS[kind]())) as raised:
        rehearse(Shop).fail(kind).result()
    assert (vars(raised.value), status_of(raised.value)) == (vars(original), 500 if kind == "bug" else 409)
    assert described(make_copy(make_copy(raised.value))) == described(raised.value)
    if kind != "formatted":  # whose text Python formats once more
        assert described(make_copy(original)) == described(original), "other instances are copied as before"


@pytest.mark.parametrize("make_copy", COPIES)
@pytest.mark.parametrize(
    ("bug", "kind", "text"),
    [
        ("byte", UnicodeDecodeError, "'utf-8' codec can't decode bytes in position 1-1: invalid start byte"),
        ("characters", UnicodeEncodeError, "'ascii' codec can't encode characters in position 1-2: ordinal not in"),
        ("syntax", SyntaxError, "'(' was never closed (rule, line 1)"),
    ],
)
def test_an_exception_that_makes_its_text_from_fields_has_one(bug, kind, text, make_copy):
    with pytest.raises(kind) as raised:
        rehearse(Buggy).write(bug).result()
    assert str(raised.value).startswith(text)
    assert described(make_copy(raised.value)) == described(raised.value)


@pytest.mark.parametrize("make_copy", COPIES)
@pytest.mark.parametrize("kind", OWN_WAYS)
def test_a_class_that_can_copy_its_exception_does_so(kind, make_copy):
    make, is_right = OWN_WAYS[kind]
    with pytest.raises(type(make())) as raised:
        rehearse(Shop).fail(kind).result()
    assert is_right(make_copy(raised.value))


@pytest.mark.parametrize("kind", ["built in", "formatted", "bug"])
def test_a_pickled_exception_loads_without_raftkit_or_with_an_older_release(kind):
    class WithoutRaftkit(pickle.Unpickler):
        def find_class(self, module, name):
            assert module in ("builtins", __name__)
            return super().find_class(module, name)

    with pytest.raises(type(ERRORS[kind]())) as raised:
        rehearse(Shop).fail(kind).result()
    assert described(WithoutRaftkit(io.BytesIO(pickle.dumps(raised.value))).load()) == described(raised.value)


@pytest.mark.parametrize("make_copy", COPIES)
def test_every_error_of_raftkit_can_be_copied(make_copy):
    kinds = [each for each in vars(errors).values() if inspect.isclass(each) and issubclass(each, RaftError)]
    assert len(kinds) > 40
    for kind in kinds:
        made = kind("it has failed")
        made.hint = "try again"
        for error in made, errors.from_info(errors.to_info(made)):
            assert described(make_copy(error)) == described(error)


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 15), reason="not applicable: lazy imports came with Python 3.15")
def test_a_lazily_imported_exception_keeps_its_class(tmp_path):
    (tmp_path / "problems.py").write_text("class Closed(Exception): ...")
    program = """
lazy from problems import Closed
from raftkit_core import Replicated, command
from raftkit_core.errors import CommandRejected

class Door(Replicated, run_on="leader"):
    @command
    def enter(self) -> None:
        raise Closed

class Elsewhere:
    def write(self, call):
        refusal = CommandRejected("Closed: today")
        refusal.raised = "Closed"
        raise refusal

try:
    Door(Elsewhere()).enter().result()
except Exception as error:
    assert type(error).__module__ == "problems", repr(error)
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


# --- tracebacks -------------------------------------------------------------------------------------------------------

FAILING_TESTS = {
    "rehearse": """
def test():
    rehearse(Shop).add("bolt").result()""",
    "node": """
@pytest.mark.raftkit_node(machine=Shop)
def test(raftkit_node):
    Shop(raftkit_node).add("bolt").result()""",
    "cluster": """
@pytest.mark.raftkit_cluster(machine=Shop)
async def test(raftkit_cluster):
    await Shop(raftkit_cluster).add("bolt")""",
}


@pytest.mark.slow
@pytest.mark.parametrize("way", FAILING_TESTS)
@pytest.mark.thorough
def test_pytest_shows_a_bug_in_at_most_60_lines(pytester, way):
    pytester.makepyfile(f"""
import pytest
from raftkit_core import Replicated, command
from raftkit_core.testing import rehearse

class Shop(Replicated, run_on="leader"):
    stock: dict[str, int]

    @command
    def add(self, item: str) -> None:
        self.stock[item] += 1

{FAILING_TESTS[way]}
""")
    lines = pytester.runpytest_subprocess("-q", "-p", "no:xdist").outlines
    report = "\n".join(lines).partition("Captured log")[0]
    assert len(lines) <= 60, "\n".join(lines)
    assert ">       self.stock[item] += 1" in report
    assert "raftkit_core/replicated" not in report.replace("\\", "/")


def files_of(error):
    return [Path(each.filename).name for each in traceback.extract_tb(error.__traceback__)]


@pytest.mark.parametrize(("bug", "kind"), [("key", KeyError), ("library", errors.CommandRejected)])
@pytest.mark.parametrize("method", ["write", "read"])
@pytest.mark.raftkit_node(machine=Buggy)
@pytest.mark.slow
def test_the_traceback_shows_a_command_or_query_that_has_run_in_this_process(raftkit_node, method, bug, kind):
    for buggy in rehearse(Buggy), Buggy(raftkit_node):
        with pytest.raises(kind) as raised:
            getattr(buggy, method)(bug).result()
        assert method in [each.name for each in traceback.extract_tb(raised.value.__traceback__)]
        assert "machine.py" not in files_of(raised.value)
        assert "whose log has the traceback" not in "".join(traceback.format_exception(raised.value))


def test_a_bug_of_raftkit_keeps_all_its_frames(monkeypatch):
    shop = rehearse(Shop)
    with pytest.raises(KeyError) as own:
        shop.add("bolt").result()
    assert files_of(own.value)[-1] == Path(__file__).name
    assert "machine.py" not in files_of(own.value)

    def broken(self, key):
        return None + key

    monkeypatch.setattr(containers.StateDict, "__missing__", type(broken)(broken.__code__, vars(containers)))
    with pytest.raises(TypeError) as ours:
        shop.add("bolt").result()
    assert traceback.extract_tb(ours.value.__traceback__)[-1].name == "broken"
    assert "schema.py" in files_of(ours.value)


# --- calls that nobody sends ------------------------------------------------------------------------------------------


@pytest.mark.raftkit_cluster(machine=Shop)
async def test_a_dropped_command_is_logged_once_a_minute(raftkit_cluster, caplog, monkeypatch):
    monkeypatch.setattr(Shop.__raftkit__, "dropped_at", logged_at := {})
    shop = Shop(raftkit_cluster)
    caplog.clear()
    shop.add("closed").close()
    (task := asyncio.create_task(shop.add("cancelled"))).cancel()
    await asyncio.wait([task])
    del task
    with warnings.catch_warnings(action="ignore"):
        shop.count("a query"), shop.count("a wait").until()
        assert not caplog.records
        for method in shop.add, shop.add, shop.jobs.put:
            method("secret")
        assert [(each.levelname, each.args[1]) for each in caplog.records] == [("ERROR", "add"), ("ERROR", "jobs.put")]
        logged_at["add"] -= 60
        shop.add("secret")
    assert len(caplog.records) == 3
    assert "an async def that awaits add(…)" in caplog.text
    assert "secret" not in caplog.text


# --- descriptions and refusals ----------------------------------------------------------------------------------------


def test_help_shows_the_signatures_and_mocks_still_take_calls():
    text = pydoc.render_doc(Shop, renderer=pydoc.plaintext)
    assert "add(self, item: str, count: int = 1) -> int" in text
    assert "Put items into stock." in text
    assert not inspect.iscoroutinefunction(Shop.add)
    for mock in create_autospec(Shop, instance=True), create_autospec(rehearse(Shop)):
        mock.add("bolt", 2)
        mock.add.assert_called_once_with("bolt", 2)


@pytest.mark.parametrize("make_copy", [copy.copy, copy.deepcopy])
def test_copying_an_object_says_what_is_wrong(make_copy):
    with pytest.raises(ConfigError, match="cannot be copied"):
        make_copy(rehearse(Shop))


JSON = "type Json = int | list[Json]\n"
CLASS = "class A(Replicated, run_on='leader'):\n    "


@pytest.mark.parametrize(
    ("source", "advice"),
    [
        (f"{JSON}{CLASS}data: dict[str, Json]", "declare Any"),
        (f"{JSON}{CLASS}@command\n    def put(self, data: Json) -> None: ...", "declare Any"),
        (f"{JSON}@dataclass\nclass Row:\n    data: Json\n{CLASS}rows: list[Row]", "declare Any"),
        (f"Json = int | list['Json']\n{CLASS}data: dict[str, Json]", "declare Any"),
        (f"{CLASS}rows: list['Row']", "define it above"),
        (f"import msgspec\nclass Row(msgspec.Struct):\n    bytes: bytes\n{CLASS}rows: list[Row]", "hides that type"),
        (f"@dataclass\nclass Row:\n    a: set[int]\n    def set(self): ...\n{CLASS}rows: list[Row]", "hides that type"),
        (f"@dataclass\nclass Row:\n    part: 'Later'\n{CLASS}rows: list[Row]", "define it above"),
    ],
)
def test_a_type_that_cannot_be_resolved_says_what_is_wrong(source, advice, tmp_path, monkeypatch):
    imports = "from dataclasses import dataclass\nfrom raftkit_core import Replicated, command\n"
    (tmp_path / "declared.py").write_text(imports + source)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError) as refusal:
        __import__("declared")
    assert advice in refusal.value.hint
