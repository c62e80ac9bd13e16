"""Copies that a call gets although they cannot take the place of a committed value, and their checks at its end.

A dict never shares a mutable key with a method. A set of mutable items is copied whole, because ``set(items)`` and the
operators of sets read its storage directly. Another thread gets copies that the call never sees.
"""

from raftkit_core.replicated.encoding import stored_form
from raftkit_core.replicated.encoding.round_trip import Losses
from raftkit_core.replicated.encoding.values import Backup, UserValue, comparable, deep_copy
from raftkit_core.replicated.tracking.containers import Container, StateDict, StateSet, stored_key


def is_lent_whole(container: Container) -> bool:
    return isinstance(container, StateSet) and container.entries.has_mutable_keys


class Loans:
    """The loans of one call."""

    def __init__(self, losses: Losses) -> None:
        self._losses = losses
        self._keys: dict[int, tuple[StateDict, UserValue, UserValue]] = {}
        """A dict, a key that it holds, and the method's copy of that key, by the id of the key."""
        self._sets: list[tuple[StateDict, UserValue]] = []
        self._of_threads = Backup(with_keys=True)

    def lend_key(self, container: StateDict, key: UserValue) -> UserValue:
        if id(key) not in self._keys:
            self._keys[id(key)] = container, key, deep_copy(key)
        return self._keys[id(key)][2]

    def take_key(self, container: StateDict, given: UserValue) -> UserValue:
        key = self._copy(given)
        self._keys[id(key)] = container, key, given
        return key

    def lend_set(self, parent: StateDict, key: UserValue) -> None:
        self._sets.append((parent, stored_key(parent, key)))

    def lend_to_thread(self, value: UserValue) -> None:
        self._of_threads.add(value)

    def settle(self, owner: str) -> None:
        """Turn the changes of the copies into changes of the command. Raises: TypeError if one would be lost."""
        if self._of_threads.restore():
            raise TypeError(f"another thread has changed a value of {owner}; only a command's own thread may do that")
        for parent, key in self._sets:
            self._return_set(parent, key)
        for container, key, lent in self._keys.values():
            is_changed = comparable(lent) != comparable(key) or Losses().find(lent, key)
            if not is_changed or key not in container or stored_key(container, key) is not key:
                continue
            if lent not in {key} or key not in container.added:
                raise TypeError(
                    f"{owner}.{container.path[0]}: the key {key!r:.60} was changed while it was in the dict;"
                    " remove it first and insert it again, or keep what changes in the value"
                )
            container.added = [self._copy(lent) if each == key else each for each in container.added]

    def _return_set(self, parent: StateDict, key: UserValue) -> None:
        """Put the set ``parent[key]`` back in the place of its copy, and give it the items in which the two differ."""
        own = parent.before.get(key)
        lent = dict.get(parent, key)
        if isinstance(own, StateSet) and isinstance(lent, set) and lent is not own:
            if len(set(iter(lent))) < len(lent):
                raise TypeError(f"two items of the set {own.path[0]} have become equal, so one would be lost")
            old, new = _by_content(own), _by_content(lent)
            dict.__setitem__(parent, key, own)
            own.difference_update(item for content, item in old.items() if content not in new)
            own.update(self._copy(item) for content, item in new.items() if content not in old)

    def _copy(self, given: UserValue) -> UserValue:
        copied = deep_copy(given)
        self._losses.remember_copy(given, copied)
        return copied


def _by_content(items: set[UserValue]) -> dict[tuple[type, bytes, int], UserValue]:
    return {(type(each), stored_form.encode(each), len(getattr(each, "__dict__", ()))): each for each in items}
