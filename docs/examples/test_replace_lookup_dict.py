"""Replaces a lookup dict that methods keep up to date with an index, without downtime.

1. Declare the index, and let all methods read it. Let them go on writing the dict, so
   that you can still roll back.
2. In the next release, delete the lines that write the dict. Do not roll back to a
   release that reads it.
3. Empty the dict, with a batch job if it is large. Keep the attribute: it costs
   nothing, and removing it needs downtime.
"""

from itertools import islice

from raftkit_core import Replicated, command, index, query
from raftkit_core.testing import check_upgrade


class ByHand(Replicated, name="shelf/1"):
    authors: dict[int, str]  # by the id of the book
    ids_by_author: dict[str, set[int]]

    @command
    def add(self, id: int, author: str) -> None:
        self.authors[id] = author
        self.ids_by_author.setdefault(author, set()).add(id)

    @query
    def ids_of(self, author: str) -> list[int]:
        return sorted(self.ids_by_author.get(author, ()))


class First(ByHand):  # the subclasses stand for later versions of one file
    by_author = index(ByHand.authors, lambda author: author)

    @query
    def ids_of(self, author: str) -> list[int]:
        return list(self.by_author.of(author).keys())


class Second(First):
    @command
    def add(self, id: int, author: str) -> None:
        self.authors[id] = author

    @command
    def empty_the_dict(self) -> None:
        for author in list(islice(self.ids_by_author, 200)):
            del self.ids_by_author[author]
        if self.ids_by_author:
            self.after(ms=1, key="empty").empty_the_dict()


def add_and_empty(shelf: Second) -> None:
    shelf.add(1, "Lem").result()
    shelf.empty_the_dict().result()


def test_each_step_can_be_deployed_and_rolled_back() -> None:
    for old, new in (ByHand, First), (First, ByHand), (First, Second):
        check_upgrade(old, new, lambda shelf: shelf.add(1, "Lem").result())
    check_upgrade(Second, First, add_and_empty)
