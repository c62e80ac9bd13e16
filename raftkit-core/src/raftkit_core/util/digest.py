"""A hash of a state machine's state, computed from its snapshot, for comparing the states of nodes."""

import hashlib
from collections.abc import AsyncIterator


async def digest_of(chunks: AsyncIterator[bytes]) -> str:
    """Return the SHA-256 of a snapshot's bytes, in hex. Every key-value state machine (``kv/1``) hashes its state this
    way."""
    digest = hashlib.sha256()
    async for chunk in chunks:
        digest.update(chunk)
    return digest.hexdigest()


__all__ = ["digest_of"]
