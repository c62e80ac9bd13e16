"""Makes sure that a change of a tokens file reaches its readers, or says why it may not."""

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from raftkit_cli.invocation.output import Output
from raftkit_cli.invocation.owners import keep_owner
from raftkit_core.admin.tokens import Token, read_tokens, replace_token
from raftkit_core.errors import ConfigError
from raftkit_core.util.durable_files import follow_own_links
from raftkit_core.util.shell_words import shell_word


@contextmanager
def checked_change(out: Output, path: Path) -> Iterator[None]:
    """The block replaces the tokens file ``path``. Warn if a node that has read the old file may miss the new one."""
    path = follow_own_links(path)
    keep_owner(path.parent)
    if not os.path.exists(path):
        yield
        return
    old = path.stat()
    target = path.resolve() if path.is_symlink() else None
    yield
    new = path.stat()
    if target is not None:
        out.warn(
            f"{path} was a symbolic link, and is a file now: the link was another user's, or led to a read-only folder."
            f" {target} is unchanged; if a node reads that file, change it too"
        )
    has_lost_group = old.st_mode & ~new.st_mode & stat.S_IRGRP
    if (has_lost_group or old.st_uid not in (0, new.st_uid)) and not new.st_mode & stat.S_IROTH:
        out.warn(
            f"{path} has another owner or group now, and a node that cannot read it keeps the former tokens."
            f" As root: chown {old.st_uid}:{old.st_gid} {shell_word(path)}"
            f" && chmod {stat.S_IMODE(old.st_mode):o} {shell_word(path)}"
        )


def revoke_with_copies(out: Output, path: Path, name: str, revoke: Callable[[], None]) -> list[str]:
    """Call ``revoke``, which removes secrets of the token ``name`` from ``path``. Then remove them from the copies that
    ``raftkit node init`` has put into the folders beside it, and return the copies that have changed.

    A copy in which that name has only other secrets is named, but left alone: it may belong to another cluster.
    """
    before = _secrets_of(name, path)
    with checked_change(out, path):
        revoke()
    kept = next((token for token in read_tokens(path).tokens if token.name == name), None)
    valid = set() if kept is None else {kept.digest}
    changed = []
    for copy in sorted(each.with_name("tokens") for each in path.parent.glob("*/raftkit.toml")):
        try:
            void = _secrets_of(name, copy) - valid if os.path.lexists(copy) else set()
            if void & before:
                with checked_change(out, copy):
                    replace_token(copy, name, _entry_for(out, copy, kept))
                changed.append(str(copy))
            elif void:
                out.warn(f"{copy} accepts another secret for {name}; if it is of this cluster, copy {path} there")
        except ConfigError as error:
            out.warn(f"{copy} may still accept the revoked secret, so copy {path} there: {error.message}")
    return changed


def _entry_for(out: Output, copy: Path, kept: Token | None) -> Token | None:
    """What stays of a token in ``copy``. A copy may give it other rights, and a revocation must not widen them."""
    if kept is None:
        return None
    entries = [token for token in read_tokens(copy).tokens if token.name == kept.name]
    if own := next((token for token in entries if token.digest == kept.digest), None):
        return own
    if all((token.role, token.prefixes) == (kept.role, kept.prefixes) for token in entries):
        return kept
    out.warn(f"{copy} gave {kept.name} other rights, so it has not got the valid secret: add that token there again")
    return None


def _secrets_of(name: str, path: Path) -> set[bytes]:
    return {token.digest for token in read_tokens(path).tokens if token.name == name}
