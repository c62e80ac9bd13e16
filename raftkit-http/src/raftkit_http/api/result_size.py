"""How much memory the result of a key-value command may take, known before the command runs."""

from typing import Any

from raftkit_core import Config
from raftkit_core.types.keys import MAX_BYTES_AT_ONCE, DeleteRange, If, PutRecord, Range


def most_result_bytes(command: Any, config: Config) -> int:
    """An upper bound on the size of the keys and values that ``command`` returns. It is 0 for other machines."""
    match command:
        case If():
            branches = (command.then, command.otherwise)
            size = max(sum(most_result_bytes(each, config) for each in branch) for branch in branches)
            return min(size, MAX_BYTES_AT_ONCE)
        case Range(count_only=False) | DeleteRange(previous=True):
            if isinstance(command.keys, str) or command.limit == 1:
                return config.max_entry_bytes
            return min(getattr(command, "max_bytes", None) or MAX_BYTES_AT_ONCE, MAX_BYTES_AT_ONCE)
        case PutRecord(previous=True):
            return config.max_entry_bytes
    return 0
