"""Tells an inner command whose result is dropped from one whose result is compared with None, which has no hook."""

from __future__ import annotations

import dis
import sys
from functools import lru_cache
from types import CodeType

_OWN_FRAMES = ("raftkit_core.replicated.", "raftkit_core.testing.rehearsal")


def is_statement() -> bool:
    """Whether the application drops the inner call that is running, as in ``self.codes.pop(code)``."""
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(_OWN_FRAMES):
        frame = frame.f_back
    return _is_dropped(frame.f_code, frame.f_lasti)


@lru_cache(4096)
def _is_dropped(code: CodeType, offset: int) -> bool:
    return next(each.opname for each in dis.get_instructions(code) if each.offset > offset) == "POP_TOP"
