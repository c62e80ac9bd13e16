"""The base of all conformance kits. A kit is a test suite that checks an adapter against its contract.

This module gives each test case a folder, looks up the numbered clauses of the contract, and detects cases that a
subclass overrides.
"""

import asyncio
import copy
import inspect
import re
import secrets
import textwrap
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, ClassVar, NoReturn, Protocol

import pytest

from raftkit_core.clock import SystemClock
from raftkit_core.errors import StorageError, StorageLocked
from raftkit_core.plugins import load_plugins
from raftkit_core.testing import ports
from raftkit_core.testing.conformance.double_faults import Use, loss_after_kill
from raftkit_core.testing.open_files import CAN_WATCH_FILES, open_descriptors
from raftkit_core.testing.power import UnsyncedFiles, files_in, put_back
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.ids import DEFAULT_GROUP, NodeId
from raftkit_core.util.loop_thread import POOL_NAME

AT_ONCE_S = 4.0
"""Seconds within which opening an already open store must fail, even on a busy machine. This is below SQLite's own lock
timeout of 5 s."""
NOT_SHOWN = "not shown: "
"""Begins the reason of a case that is skipped although it applies to the adapter."""
JUMPED = 2 * 10**15 - 3
"""An index like those of a restored cluster: it has 16 digits, all of which change within the next few entries."""

_CLAUSE_OF_NAME = re.compile(r"test_([a-z]\d+)_")
_CLAUSE_IN_DOC = re.compile(r"^\s*- \*\*([A-Z]\d+)\*\* (.+?)(?=^\s*- \*\*|^\s*$|\Z)", re.MULTILINE | re.DOTALL)

_running_kit: ContextVar[ConformanceKit | None] = ContextVar("raftkit_running_kit", default=None)


class PowerSwitch(Protocol):
    """Simulates a power loss for a store in this process."""

    def cut(self) -> None:
        """Cut the power: whatever is not durable at this moment is lost."""
        ...

    def restore(self) -> None:
        """Discard all data that was not durable when :meth:`cut` was called. Called after the storage has been
        closed."""
        ...


class ConformanceKit:
    """Base class of the conformance kits. A kit is a class of pytest tests ("cases") for one adapter interface; a
    subclass named ``Test…`` supplies the adapter to test.

    Do not replace a case, unless the override is marked ``xfail(reason=…)`` to show what the adapter cannot do. The
    methods that are not cases are hooks for the subclass.
    """

    raftkit_kit = True
    """Tells raftkit's pytest plugin to run the ``async def`` cases of this class."""
    interface: ClassVar[Any]
    """The interface whose docstring lists the clauses of the contract."""
    folder: Path
    """A new, empty folder per case. Adapters made from a ``url`` get it as their ``data_dir``."""
    _places = 0
    _run = ""
    python_files: bool = False
    """Set it to True if the adapter writes only to files below ``folder``, through Python's ``os`` or
    ``sqlite3.connect``. Then the kit simulates power losses, and crashes in the middle of a write.
    """
    strict: bool = False
    """Set it to True to fail each case that applies to the adapter but lacks its hook. A case that this computer cannot
    run is still reported as not shown.
    """
    waived_hooks: tuple[str, ...] = ()
    """The names of hooks that the adapter cannot have. Their cases stay not shown in spite of ``strict``."""

    @pytest.fixture(autouse=True)
    def _raftkit_folder(self, tmp_path: Path) -> Iterator[None]:
        with self.in_folder(tmp_path):
            yield

    @contextmanager
    def in_folder(self, folder: Path) -> Iterator[None]:
        """Set ``folder`` for the duration of one case. Used by a pytest fixture and by ``raftkit plugins check``."""
        self.folder = folder
        token = _running_kit.set(self)
        try:
            yield
        finally:
            _running_kit.reset(token)

    def context(self, node_id: NodeId = "n1", group: str = DEFAULT_GROUP) -> AdapterContext:
        """Return the context for creating and opening an adapter."""
        return AdapterContext(node_id, clock=SystemClock(), group=group, data_dir=getattr(self, "folder", None))

    def new_place(self, url: str) -> tuple[str, AdapterContext]:
        """Return the URL and context of a new, empty store.

        The first call uses ``folder`` as the ``data_dir``, and each later call uses a new subfolder. If the URL
        contains the placeholder ``{case}``, each call replaces it with a name that no run has used before.
        """
        self._places += 1
        self._run = self._run or secrets.token_hex(4)
        context = self.context()
        if self._places > 1:
            context.data_dir = self.folder / f"place-{self._places}"
            context.data_dir.mkdir()
        return self.last_place(url), context

    def last_place(self, url: str) -> str:
        """Return the URL that the last call of :meth:`new_place` returned for ``url``."""
        return url.replace("{case}", f"{self.folder.name}-{self._run}-{self._places}")

    def _last_url(self) -> str | None:
        """Return the URL at which another process finds the store of the first opener; None if there is no ``url``."""
        url: str | None = getattr(self, "url", None)
        return url and self.last_place(url)

    def _maker_in(self, data_dir: Path, kind: str) -> tuple[Callable[[], Any], AdapterContext]:
        """Return a function that makes adapters of this ``kind`` with another ``data_dir``, and their context."""
        self._watched_files()
        url = self._last_url()
        context = changed(self.context(), data_dir=data_dir)
        if url is None:
            pytest.skip("only for adapters whose url has a relative path")
        return lambda: getattr(load_plugins(), kind)(url, context), context

    async def _check_unusable_folder(self, kind: str) -> None:
        """Assert that opening the adapter of this ``kind`` raises StorageError if a file stands where its folder
        should."""
        make, context = self._maker_in(self.folder / "file" / "data", kind)
        (self.folder / "file").touch()
        adapter = make()
        with pytest.raises(StorageError):
            await adapter.open(context)
        await adapter.close()

    async def _check_new_folder(self, kind: str, write: Callable[[Any], Awaitable[object]]) -> None:
        """Assert that a ``data_dir`` which the adapter creates is durable when its first ``write`` has returned."""
        make, context = self._maker_in(folder := self.folder / "new" / "data", kind)
        adapter = make()
        with self._life() as cut:
            try:
                await adapter.open(context)
                await write(adapter)
                cut()
            except StorageError:
                if folder.exists():
                    raise
                pytest.skip("this adapter does not create its folder")
            finally:
                await adapter.close()
            is_created = folder.exists()
        assert folder.exists() == is_created, "a power loss takes the new folder: sync the parent of each one"

    async def _check_double_fault(
        self, kind: str, opener: Callable[[], Any], context: AdapterContext, fill: Use, read: Use
    ) -> None:
        """Assert that a power loss takes nothing that the adapter has found after a kill. If the adapter can create its
        ``data_dir``, it is also killed while it does so."""
        self._watched_files()
        loss = await loss_after_kill(self.folder, opener, context, fill, read)
        if loss is None and self._last_url() is not None:
            put_back(self.folder, {})
            make, context = self._maker_in(self.folder / "new" / "data", kind)
            try:
                loss = await loss_after_kill(self.folder, make, context, fill, read)
            except StorageError:
                if (self.folder / "new").exists():
                    raise
        assert loss is None, loss

    @contextmanager
    def _life(self) -> Iterator[Callable[[], None]]:
        """Yield a function that cuts the power if ``python_files`` is set. The block must close its handle.

        This is for cases with many lives, for which a ``power`` that restarts a server would be too slow.
        """
        if not (self.python_files and CAN_WATCH_FILES):
            yield lambda: None
            return
        with self._watched_files() as files:
            yield files.cut
            files.restore()

    def power(self) -> AbstractContextManager[PowerSwitch]:
        """Track syncs from now on, so that a power loss can be simulated. Skips the case if that is not possible."""
        return self._watched_files("power")

    def _watched_files(self, hook: str = "python_files") -> UnsyncedFiles:
        if not self.python_files:
            not_shown(
                "what a power loss or a faulty disk does",
                """
                python_files = True  # if all data is below self.folder, written through Python's os or sqlite3
                # Otherwise power() can return a context manager for a PowerSwitch.
                """,
                hook,
            )
        if not CAN_WATCH_FILES:
            not_shown("what a power loss or a faulty disk does, because Windows cannot sync folders or move open files")
        return UnsyncedFiles(self.folder)

    async def store_exists(self, opener: Any) -> bool:
        """Whether anything of the store that ``opener`` opens has been created, such as a file or a table."""
        not_shown(
            "that nothing is created if context.creates is False",
            """
            async def store_exists(self, opener):
                return any(self.folder.iterdir())  # or ask the server
            """,
        )

    def test_no_case_of_the_kit_is_replaced_without_a_reason(self) -> None:
        """An overridden case no longer checks the contract, so it must be marked ``xfail(reason=…)``."""
        for name, kit in _cases(type(self)):
            for cls in type(self).__mro__:
                if cls is kit:
                    break
                if name in cls.__dict__ and not _is_excused(cls.__dict__[name]):
                    pytest.fail(
                        f"{cls.__name__}.{name} replaces a case of {kit.__name__}: keep the case, and mark an override "
                        "that cannot pass with @pytest.mark.xfail(reason='…')",
                        pytrace=False,
                    )


def clause_of(case: str) -> str | None:
    """Return the clause that a case checks: ``L4`` for ``test_l4_…``, or None if its name has no clause."""
    found = _CLAUSE_OF_NAME.match(case)
    return None if found is None else found[1].upper()


def clauses_of(interface: Any) -> dict[str, str]:
    """The numbered clauses of an interface's docstring, each on one line."""
    text = inspect.getdoc(interface) or ""
    return {number: " ".join(clause.split()) for number, clause in _CLAUSE_IN_DOC.findall(text)}


def quote(kit: Any, case: str) -> str | None:
    """Return the number and text of the contract clause that the test named ``case`` checks, as in ``L4: …``."""
    clause = clause_of(case)
    text = clauses_of(kit.interface).get(clause) if clause is not None else None
    return None if text is None else f"{clause}: {text}"


def expectation(case: str) -> str:
    """Return the name of a case as a sentence, for a failure that has no words of its own."""
    return f"expected: {_CLAUSE_OF_NAME.sub('', case).removeprefix('test_').replace('_', ' ')}"


def case_names(kit: type[ConformanceKit]) -> list[str]:
    """Return the names of all tests of the conformance suite ``kit``, in source order."""
    return list(dict.fromkeys(name for name, _ in _cases(kit)))


def _cases(kit: type[ConformanceKit]) -> Iterator[tuple[str, type[Any]]]:
    """Yield the name of each case that raftkit defines, with the class that defines it."""
    for cls in reversed(kit.__mro__):
        if cls.__module__.startswith("raftkit_core.testing."):
            yield from ((name, cls) for name in cls.__dict__ if name.startswith("test_"))


def _is_excused(replacement: Any) -> bool:
    marks = getattr(replacement, "pytestmark", [])
    return any(mark.name == "xfail" and mark.kwargs.get("reason") for mark in marks)


def not_shown(what: str, lines: str = "", hook: str = "") -> NoReturn:
    """Skip the running case, although it applies; in a strict kit, fail it. ``lines`` would enable it, in the body of
    the test class; there are none if this computer lacks something. ``hook`` defaults to the name that they define."""
    __tracebackhide__ = True
    reason = f"{NOT_SHOWN}{what}\n{textwrap.indent(textwrap.dedent(lines).strip(), '    ')}"
    kit = _running_kit.get()
    if lines and kit is not None and kit.strict:
        hook = hook or re.findall(r"(\w+)(?: =|\()", lines)[0]
        if hook not in kit.waived_hooks:
            advice = f'The kit is strict: add these lines, or name "{hook}" in waived_hooks if it cannot apply.'
            pytest.fail(f"{reason}\n{advice}", pytrace=False)
    pytest.skip(reason)


def not_shown_report(skipped: Iterable[tuple[str, str]]) -> list[str]:
    """Return lines that say what was not shown, and how to enable it. ``skipped`` has the name and the reason of each
    skipped case."""
    clauses: dict[str, dict[str, None]] = {}
    for case, reason in skipped:
        if reason.startswith(NOT_SHOWN):
            clauses.setdefault(reason, {})[clause_of(case) or "the contract as a whole"] = None
    return [
        line
        for reason, at in clauses.items()
        for line in f"{reason.rstrip()}\n".replace("\n", f" ({', '.join(sorted(at))})\n", 1).splitlines()
    ]


@asynccontextmanager
async def within(seconds: float, expected: str) -> AsyncIterator[None]:
    """Assert that the block ends within ``seconds``. Cases use this instead of ``asyncio.timeout``, whose error says
    neither what was ``expected`` nor where the case was waiting."""
    __tracebackhide__ = True
    try:
        async with asyncio.timeout(seconds) as limit:
            yield
    except TimeoutError as error:
        if not limit.expired():
            raise
        waited_at = (error.__context__ or error).__traceback__
        raise AssertionError(f"expected within {seconds:g} s: {expected}").with_traceback(waited_at) from None


async def refused_as_locked(opening: Awaitable[object]) -> StorageLocked:
    """Return the error of ``opening``, which opens a store that another handle holds."""
    task = asyncio.ensure_future(opening)
    await asyncio.wait([task], timeout=AT_ONCE_S)  # not cancelled: a thread that waits for the lock would not end
    assert task.done(), "open waits for the lock"
    with pytest.raises(StorageLocked) as refused:
        task.result()
    return refused.value


async def check_locked(opener: Callable[[], Any], context: AdapterContext) -> None:
    """Assert that neither a node nor a tool can open the store, which another handle holds."""
    for creates in (True, False):
        second = opener()
        try:
            await refused_as_locked(second.open(changed(context, creates=creates)))
        finally:
            await second.close()


def changed(context: AdapterContext, **fields: Any) -> AdapterContext:
    context = copy.copy(context)
    vars(context).update(fields)
    return context


async def cancelled_after(turns: int, work: Awaitable[object]) -> None:
    """Start ``work``, cancel it after ``turns`` iterations of the event loop, and wait for its end."""
    task = asyncio.ensure_future(work)
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def settled[T](result: T | Awaitable[T]) -> T:
    """Return the result of a method that may finish at once or return an awaitable."""
    return await result if isinstance(result, Awaitable) else result


def spoil(folder: Path) -> None:
    """Overwrite every byte of every file below ``folder``."""
    put_back(folder, {path: data and b"\xa5" * len(data) for path, data in files_in(folder).items()})


def own_threads() -> set[threading.Thread]:
    """All threads but those of asyncio's default executor and of ``in_thread``, which end with the event loop."""
    return {each for each in threading.enumerate() if not each.name.startswith(("asyncio_", POOL_NAME))}


def resources(folder: Path) -> set[str]:
    """Name the threads, the sockets and the open files below ``folder``. Windows shows only threads."""
    found = {f"thread {each.name} {each.ident}" for each in own_threads()}
    reserved = {each.fileno() for each in ports.RESERVATIONS}
    for descriptor, target in open_descriptors().items():
        if target.startswith(("socket:", str(folder.resolve()))) and descriptor not in reserved:
            found.add(f"{target} (descriptor {descriptor})")
    return found


async def check_released(folder: Path, before: set[str]) -> None:
    """Assert that no :func:`resources` are left but those of ``before``. The event loop closes sockets with a delay."""
    for _ in range(200):
        if not (left := resources(folder) - before):
            if not CAN_WATCH_FILES:
                not_shown("that close leaves no file or socket open, because Windows does not list them")
            return
        await asyncio.sleep(0.01)
    raise AssertionError(f"left open after close: {', '.join(sorted(left))}")


def same_bytes(found: bytes, expected: bytes) -> bool:
    """Compare two byte strings outside of an ``assert``.

    In CI, pytest would explain a difference byte by byte, which takes minutes for a snapshot.
    """
    return found == expected


__all__ = ["ConformanceKit", "PowerSwitch"]
