"""A small class for the tests of blocking calls, rehearsals and traces."""

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import WorkQueue


class NoSuchList(Exception): ...


class Mailer(Replicated, name="mailer/1", run_on="leader"):
    jobs: WorkQueue[str]
    sent: int

    @command
    def send(self, to: str = "") -> int:
        if to == "secret list":
            raise NoSuchList(to)
        self.sent += 1
        return self.sent

    @command
    def crash(self, *, later: bool = False) -> None:
        if later:
            self.after(ms=1).crash_in_timer()
        else:
            self.sent //= 0

    @command
    def crash_in_timer(self) -> None:
        self.sent.missing()

    @query
    def count(self) -> int:
        return self.sent
