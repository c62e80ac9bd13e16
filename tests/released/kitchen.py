"""A replicated class with a timer. Release 0.1.13 can import it, but fails when a command schedules."""

from raftkit_core import Replicated, command, query


class Kitchen(Replicated, name="kitchen/1"):
    begun: int
    done: int

    @command
    def boil(self, ms: int) -> int:
        self.begun += 1
        self.after(ms=ms).finish()
        return self.begun

    @command
    def finish(self) -> None:
        self.done += 1

    @query
    def boiled(self) -> int:
        return self.done

    @query
    def now(self) -> int:
        return self.time_ms
