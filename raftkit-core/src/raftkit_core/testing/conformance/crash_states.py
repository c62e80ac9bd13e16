"""Collects every state in which a crash during a write may leave the files of a store."""

from collections.abc import Awaitable, Callable

from raftkit_core.testing.power import Files, UnsyncedFiles, put_back


class CrashStates:
    """Copies the files before each sync and between the transactions of SQLite. This kills no process and needs no
    luck: a write that takes two transactions is always caught between them."""

    def __init__(self, files: UnsyncedFiles) -> None:
        self._files = files
        self._states: list[tuple[int, bool, str, Files]] = []

    async def during(self, number: int, write: Callable[[], Awaitable[object]]) -> None:
        """Run the write with this ``number``, and keep the states during it and right after it."""
        before, self._files.before_sync = self._files.before_sync, lambda at: self._keep(number, False, at)
        try:
            await write()
        finally:
            self._files.before_sync = before
        self._keep(number, True, None)

    def _keep(self, number: int, has_returned: bool, descriptor: int | None) -> None:
        for crash, files in self._files.crash_states(descriptor).items():
            # A state that was seen after the previous write has passed a stricter check already.
            if not any(
                files == seen and (not has_returned or (at, done) == (number, True))
                for at, done, _, seen in self._states
            ):
                self._states.append((number, has_returned, crash, files))

    async def check_each(self, check: Callable[[int, bool], Awaitable[None]]) -> None:
        """Put each state back into the folder, and call ``check`` with the write's number and whether it had
        returned. The store must be closed."""
        for number, has_returned, crash, files in self._states:
            put_back(self._files.folder, files)
            try:
                await check(number, has_returned)
            except Exception as error:
                when = "right after" if has_returned else "during"
                raise AssertionError(f"after {crash} {when} write {number}: {type(error).__name__}: {error}") from error
