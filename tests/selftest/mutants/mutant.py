"""Registers mutants (deliberate bugs), and switches them on and off. They test that the simulator finds bugs.

A mutant replaces functions of raftkit or of the simulator inside ``with applied("its-id"):``. The production code
contains no hooks for mutants.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, Literal

Harm = Literal["safety", "liveness"]
Harness = Literal["engine", "runtime"]
type Original[T] = Callable[..., T]
Plant = Callable[["Patch"], None]


class Patch:
    """Replaces attributes, and restores them in reverse order."""

    def __init__(self) -> None:
        self._undo: list[tuple[Any, str, Any]] = []

    def set(self, owner: Any, name: str, value: Any) -> Any:
        """Replace ``owner.name`` by ``value``. Returns the old value.

        Raises: AttributeError if the product has no such attribute any more.
        """
        before = vars(owner)[name] if isinstance(owner, type) and name in vars(owner) else getattr(owner, name)
        self._undo.append((owner, name, before))
        setattr(owner, name, value)
        return before

    def undo(self) -> None:
        while self._undo:
            owner, name, before = self._undo.pop()
            setattr(owner, name, before)


class Mutant:
    """A deliberate bug, which ``what`` describes.

    If the change has no observable effect, ``equivalent`` says why, and the mutant is not counted among the bugs to
    find. ``profile`` is the name of the fault mix with which the simulator finds the bug.
    """

    def __init__(
        self,
        id: str,
        harm: Harm,
        ring: Harness,
        what: str,
        apply: Callable[[Patch], None],
        equivalent: str = "",
        profile: str = "mixed",
    ) -> None:
        self.id = id
        self.harm = harm
        self.ring = ring
        self.what = what
        self.apply = apply
        self.equivalent = equivalent
        self.profile = profile


MUTANTS: dict[str, Mutant] = {}
"""All mutants by id. Importing the modules of this package fills it."""


def mutant(
    id: str, harm: Harm, ring: Harness, *, equivalent: str = "", profile: str = "mixed"
) -> Callable[[Plant], Plant]:
    """Register the decorated function, which patches a bug into the code. Its docstring describes the bug."""

    def register(plant: Plant) -> Plant:
        assert id not in MUTANTS, f"two mutants are called {id}"
        what = " ".join((plant.__doc__ or "").split())
        MUTANTS[id] = Mutant(id, harm, ring, what, plant, equivalent, profile)
        return plant

    return register


def instead_of(owner: Any, name: str) -> Callable[[Callable[..., Any]], Plant]:
    """Put the decorated function in place of ``owner.name``."""

    def decorate(bug: Callable[..., Any]) -> Plant:
        @wraps(bug)
        def plant(patch: Patch) -> None:
            patch.set(owner, name, bug)

        return plant

    return decorate


def around(owner: Any, name: str) -> Callable[[Callable[..., Any]], Plant]:
    """As :func:`instead_of`, but the function's first argument is the function that it replaces."""

    def decorate(bug: Callable[..., Any]) -> Plant:
        @wraps(bug)
        def plant(patch: Patch) -> None:
            original = getattr(owner, name)
            patch.set(owner, name, lambda *arguments, **named: bug(original, *arguments, **named))

        return plant

    return decorate


@contextmanager
def applied(id: str) -> Iterator[Mutant]:
    """Switch a mutant on inside the ``with`` block.

    Raises: KeyError for an unknown id.
    """
    found = MUTANTS[id]
    patch = Patch()
    try:
        found.apply(patch)
        yield found
    finally:
        patch.undo()
