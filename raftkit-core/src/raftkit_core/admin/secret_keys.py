"""What follows from a cluster's secret: the key of its CA, and its admin token.

This is a format, which all releases must share:

1. scrypt (n=2¹⁵, r=8, p=1) stretches the secret's UTF-8 to 32 bytes, because anyone who connects can test guesses
   against a certificate. The salt is constant, since the holders share nothing else.
2. HKDF-SHA256 without a salt derives 48 bytes with the info ``ca key``, and 32 with ``admin token``.
3. The CA's P-256 key is the first as a big-endian number, modulo the curve's order minus 1, plus 1 (FIPS 186-5, A.2.1).
   The token is ``raftkit_`` and the second in URL-safe base64 without padding.
4. The CA's name is ``CN=raftkit`` with a blank and the first 16 hex digits of its key id (RFC 5280, 4.2.1.2, method 1).

Each holder builds the CA's certificate itself. These copies differ, but have the same name and key.
"""

from base64 import urlsafe_b64encode
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import NamedTuple

from raftkit_core.admin.issuer import Issuer, cryptography
from raftkit_core.util.cluster_secrets import SECRETS_MAX
from raftkit_core.util.token_secrets import PREFIX, Hidden

_SALT = b"raftkit secret 1"
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_CA_LIFETIME = datetime(1970, 1, 1, tzinfo=UTC), datetime(2999, 1, 1, tzinfo=UTC)
"""Windows cannot format a time after the year 3000."""


class SecretKeys(NamedTuple):
    issuer: Issuer
    token: str


@lru_cache(maxsize=4 * SECRETS_MAX)  # a program may make many clients
def keys_of(secret: str) -> SecretKeys:
    """Raises: ConfigError if cryptography is not installed."""
    x509, ec, _, _ = cryptography()
    number, token = _derive(secret)
    key = ec.derive_private_key(number, ec.SECP256R1())
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    return SecretKeys(Issuer.self_signed(f"raftkit {key_id.hex()[:16]}", key, _CA_LIFETIME), token)


def _derive(secret: str) -> tuple[int, str]:
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF
    from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

    stretched = Scrypt(_SALT, 32, n=2**15, r=8, p=1).derive(secret.encode(errors="surrogatepass"))
    for_ca = HKDF(SHA256(), 48, None, b"ca key").derive(stretched)
    for_token = HKDF(SHA256(), 32, None, b"admin token").derive(stretched)
    token = PREFIX + urlsafe_b64encode(for_token).decode().rstrip("=")
    return int.from_bytes(for_ca) % (_P256_ORDER - 1) + 1, Hidden(token)


def ca_certificates(secrets: Sequence[str]) -> str:
    """The certificates of the CAs of all ``secrets``, as PEM."""
    return "".join(keys_of(each).issuer.certificate_text.decode() for each in secrets)
