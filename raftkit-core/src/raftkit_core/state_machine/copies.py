"""Copies a command's result, which may be a part of the state that the next command changes."""

from __future__ import annotations

from contextlib import suppress
from copy import deepcopy
from typing import Any

import msgspec

from raftkit_core.state_machine.interface import Codec


def local_copy(result: Any) -> Any:
    """Return a copy with the same types; or ``result`` itself if it cannot be copied, like a ``memoryview``."""
    with suppress(Exception):
        return deepcopy(result)
    return result


def remote_copy(result: Any, codec: Codec) -> Any:
    """Return what another process cannot tell from ``result``. The codec is ten times as fast as ``deepcopy``, but may
    lose something, such as a time zone."""
    with suppress(Exception):
        decoded = codec.decode_result(codec.encode_result(result))
        if msgspec.json.encode(decoded) == msgspec.json.encode(result):
            return decoded
    return local_copy(result)
