"""The digest of a state, computed from its snapshot."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator


async def digest_of(chunks: AsyncIterator[bytes]) -> str:
    """sha256 over a snapshot stream: the digest of every ``kv/1`` machine."""
    digest = hashlib.sha256()
    async for chunk in chunks:
        digest.update(chunk)
    return digest.hexdigest()


__all__ = ["digest_of"]
