"""What mypy and pyright infer for indexes. Each ignored line must be an error in both."""
# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from dataclasses import dataclass
from datetime import datetime
from typing import Literal, assert_type

from raftkit_core import Replicated, command, index
from raftkit_core.testing import rehearse


@dataclass
class Post:
    author: str
    status: Literal["draft", "live"]
    made: datetime
    due: datetime | None
    score: int
    tags: list[str]


class Blog(Replicated, run_on="leader"):
    posts: dict[int, Post] = {}  # noqa: RUF012
    by_id = index(posts)
    by_author = index(posts, lambda p: p.author.lower(), where=lambda p: p.due is None, unique=True)
    by_status = index(posts, lambda p: (p.status, p.made))
    by_due = index(posts, lambda p: p.due)
    best = index(posts, lambda p: (-p.score, p.made))
    by_tag = index(posts, each=lambda p: [(tag, p.made) for tag in p.tags])

    def right(self, now: datetime) -> None:
        assert_type(self.by_author.of("ann").first(), Post | None)
        found, cursor = self.by_status.of("live").range(below=now).descending().page(20)
        assert_type(list(found), list[Post])
        assert_type(list(found.keys()), list[int])
        assert_type(cursor, str | None)
        assert_type(len(self.best.range(below=-3)) + len(self.best.range(below=(-3, now))), int)
        self.by_tag.of("x").of(now)
        self.by_status.of(("live", now))
        self.by_due.of(None)
        self.by_due.range(below=now)
        self.by_due.range(above=..., below=now)
        self.by_status.range(at_least=...)
        self.by_id.range(above=3, below=None)
        assert_type(self.by_tag.counts(), dict[str, int])
        assert_type(self.by_author.counts(), dict[str, int])
        assert_type(len(found.keys()) + (3 in found.keys()), int)  # noqa: SIM118
        self.by_id.page(20, before=self.by_id.cursor())

    def wrong(self, now: datetime) -> None:
        index(self.posts, lambda p: p.autor)  # type: ignore[attr-defined]
        self.by_author.of(3)  # type: ignore[arg-type]
        self.by_status.of(now)  # type: ignore[call-overload]
        self.by_status.of("life")  # type: ignore[call-overload]
        self.by_status.of("live").range(below=3)  # type: ignore[call-overload]
        self.by_author.of("ann").of("bob")  # type: ignore[arg-type]
        self.by_id.range(above="3")  # type: ignore[arg-type]
        self.by_tag.of(["x"])  # type: ignore[call-overload]
        print(3 in self.by_author)  # type: ignore[operator]


class Next(Blog):
    by_score = index(Blog.posts, lambda p: p.score)

    @command
    def top(self, post: Post) -> Post | None:
        self.posts[1] = post
        self.right(post.made)
        return self.by_score.range(above=0).first()


def test_the_typed_calls_run() -> None:
    post = Post("ann", "live", datetime(2026, 1, 1), None, 3, ["x"])
    assert rehearse(Next).top(post).result() == post
