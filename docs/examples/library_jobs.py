"""Three batch jobs for ``library.py``, the class of the guide on indexes.

Each command processes one page, and sets a timer for the next. Call it once.

Other calls run between the pages. During a deletion, let your commands refuse new
records of an author in ``leaving``. If the records must vanish at once, let queries
filter them out. A page may then be short or empty, so only a cursor of None means the
end. A deletion itself needs no cursor, because the records that it has done are gone.
"""

from datetime import UTC, datetime, timedelta

from library import Library

from raftkit_core import command, index, query


class Jobs(Library):
    leaving: set[str]

    by_date = index(Library.books, lambda b: b.added)

    # A backfill changes every record once.

    @command
    def fill(self, after: str | None = None) -> None:
        found, cursor = self.by_id.page(200, after)
        for book in found:
            book.tags.append("catalogued")
        if cursor:
            self.after(ms=1, key="fill").fill(cursor)

    @query
    def is_filling(self) -> bool:
        return self.timer_due_ms("fill") is not None

    # A cascading deletion removes all that belongs to one owner.

    @command(frees_space=True)
    def remove_author(self, author: str) -> None:
        found, more = self.by_author.of(author).page(200)
        for id in found.keys():  # noqa: SIM118 - found is not a dict
            del self.books[id]
        if more:
            self.leaving.add(author)
            self.after(ms=1, key=("remove", author)).remove_author(author)
        else:
            self.leaving.discard(author)  # also delete the author's own record here

    @query
    def is_leaving(self, author: str) -> bool:
        return author in self.leaving

    # Retention removes old records, at once and then every hour.

    @command(frees_space=True)
    def keep_only(self, days: int) -> None:
        cutoff = datetime.now(UTC) - timedelta(days=days)
        found, more = self.by_date.range(below=cutoff).page(200)
        for id in found.keys():  # noqa: SIM118 - found is not a dict
            del self.books[id]
        self.after(seconds=0.001 if more else 3600, key="retention").keep_only(days)
