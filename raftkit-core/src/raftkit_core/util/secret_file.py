"""Follows the file with a cluster's secrets, so that a running node takes part in their replacement."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from raftkit_core.errors import ConfigError
from raftkit_core.util.cluster_secrets import read_secrets

RELOAD_INTERVAL = 2.0
"""Seconds between two looks at the files with secrets, certificates and tokens."""


def file_stamp(path: Path | None) -> tuple[int, int, int] | None:
    """A value that changes when the file does."""
    if path is None:
        return None
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_mtime_ns + found.st_ctime_ns, found.st_size, found.st_ino  # ctime shows a new owner or mode


class SecretFile:
    """Passes the secrets of a file to ``users`` whenever it has changed. A pipe or a deleted file changes nothing."""

    def __init__(self, path: Path, secrets: Sequence[str], *users: Callable[[Sequence[str]], None]) -> None:
        self._path, self._secrets, self._users, self._stamp = path, secrets, users, file_stamp(path)

    def refresh(self) -> bool:
        """Raises: ConfigError, also if holders of the present secrets would be cut off. Those then stay in use."""
        if (stamp := file_stamp(self._path)) in (None, self._stamp) or not self._path.is_file():
            return False
        secrets = read_secrets(self._path, "[security] secret_file")
        if secrets[0] not in self._secrets or self._secrets[0] not in secrets:
            raise ConfigError("the secret file skips a round: write OLD,NEW, then NEW,OLD, then NEW")
        for use in self._users:
            use(secrets)
        self._secrets, self._stamp = secrets, stamp
        return True
