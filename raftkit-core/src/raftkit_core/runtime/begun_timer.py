"""What a leadership transfer tells the next leader about timers; see ``TimerGuard``."""


class BegunTimer:
    """The timer that a leader has last begun alone. Only that leader's process and the target of its transfer know it.
    So whoever knows it also knows that the leader has not died of it."""

    def __init__(self) -> None:
        self._term = 0
        self._number: int | None = None

    def set(self, term: int, number: int | None) -> None:
        if term >= self._term:
            self._term = term
            self._number = number

    def get(self, term: int) -> int | None:
        """The timer's number for the leader of ``term``; None if another leader may have begun it since."""
        return self._number if term <= self._term + 1 else None
