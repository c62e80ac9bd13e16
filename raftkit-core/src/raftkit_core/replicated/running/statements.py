"""Tells an inner command whose result is dropped from one whose result is compared with None, which has no hook."""

import dis
import sys
from functools import lru_cache
from types import CodeType

_OWN_FRAMES = ("raftkit_core.replicated.", "raftkit_core.testing.rehearsal", "raftkit_core.testing.loose_ends")


def is_statement() -> bool:
    """Whether the application drops the inner call that is running, as in ``self.codes.pop(code)``."""
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(_OWN_FRAMES):
        frame = frame.f_back
    while (use := _use_of(frame.f_code, frame.f_lasti)) == "RETURN_VALUE" and frame.f_back:
        frame = frame.f_back  # a helper passes the call on
        if frame.f_globals.get("__name__", "").startswith(_OWN_FRAMES):
            return False
    return use == "POP_TOP"


@lru_cache(4096)
def _use_of(code: CodeType, offset: int) -> str:
    """Return the instruction that takes the result of the call at ``offset``. Assigning to ``_`` drops it too."""
    steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    step = next(each for each in steps if each.offset > offset)
    while step.opname == "JUMP_FORWARD":
        step = next(each for each in steps if each.offset >= step.argval)
    stored = step.argval[0] if isinstance(step.argval, tuple) and step.argval else step.argval
    return "POP_TOP" if step.opname.startswith("STORE_FAST") and stored == "_" else step.opname
