"""Gives each call of a command or query its own ``functools.cache``, although calls run in several threads."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from functools import cache, lru_cache, update_wrapper
from types import MethodType
from typing import TYPE_CHECKING

from raftkit_core.replicated.encoding.values import UserValue

if TYPE_CHECKING:
    from functools import _CacheInfo, _lru_cache_wrapper

CACHED_FUNCTION: type[_lru_cache_wrapper[UserValue]] = type(cache(len))


class CachedMethod:
    """Takes the place of a cached function in a class. A thread runs one call at a time, so each has a cache. Threads
    that run no calls, such as those of a method's pool, share the original one."""

    def __init__(self, original: _lru_cache_wrapper[UserValue]) -> None:
        update_wrapper(self, original.__wrapped__)
        self._original = original
        self._of_thread = threading.local()
        self.cache_parameters = original.cache_parameters

    def _current(self) -> _lru_cache_wrapper[UserValue]:
        return getattr(self._of_thread, "function", self._original)

    def __get__(self, instance: object, owner: object = None) -> CachedMethod | MethodType:
        return self if instance is None else MethodType(self._current(), instance)

    def __call__(self, /, *args: UserValue, **kwargs: UserValue) -> UserValue:
        return self._current()(*args, **kwargs)

    def cache_info(self) -> _CacheInfo:
        return self._current().cache_info()

    def cache_clear(self) -> None:
        self._current().cache_clear()

    def renew(self) -> None:
        """Give the call in this thread an empty cache."""
        if self._current() is self._original:
            self._of_thread.function = lru_cache(**self.cache_parameters())(self._original.__wrapped__)
        self._of_thread.function.cache_clear()
        self._original.cache_clear()


def with_own_caches(members: Mapping[str, object]) -> dict[str, CachedMethod | property]:
    """Return a replacement for each cached method, and each property on one, among the ``members`` of a class."""
    found: dict[str, CachedMethod | property] = {}
    for name, each in members.items():
        if isinstance(each, CACHED_FUNCTION):
            found[name] = CachedMethod(each)
        elif isinstance(each, property) and isinstance(each.fget, CACHED_FUNCTION):
            found[name] = each.getter(CachedMethod(each.fget))
    return found
