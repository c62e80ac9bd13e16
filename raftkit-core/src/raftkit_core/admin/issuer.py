"""Makes the certificates of a CA and its nodes, for ``raftkit certs dev`` and for a cluster's secret.

The package cryptography is optional and slow to import, so it is imported at its first use.
"""

import ipaddress
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Any

from raftkit_core.admin.certificates import NODE_URI
from raftkit_core.errors import ConfigError
from raftkit_core.util.upgrade_hints import ENVIRONMENT

NODE_DAYS = 824
"""Lifetime of a node's certificate. Some clients refuse one of more than 825 days."""
Lifetime = tuple[datetime, datetime]


class Issuer:
    """A CA: its certificate and its private key, as objects of cryptography."""

    def __init__(self, certificate: Any, key: Any) -> None:
        self._certificate = certificate
        self._key = key

    @classmethod
    def self_signed(cls, name: str, key: Any, lifetime: Lifetime) -> Issuer:
        x509, *_ = cryptography()
        builder = _builder(_name(name), _name(name), key, lifetime)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        return cls(_signed(builder, key, key, None), key)

    @property
    def certificate_text(self) -> bytes:
        return _certificate_text(self._certificate)

    def certify(self, node_id: str, key: Any, hosts: Iterable[str], lifetime: Lifetime) -> bytes:
        """Return a certificate for the node with this private ``key``, as PEM."""
        x509, *_ = cryptography()
        names: list[Any] = [x509.UniformResourceIdentifier(NODE_URI + node_id)]
        for host in hosts:
            address = ip_address(host)
            names.append(x509.DNSName(host.rstrip(".")) if address is None else x509.IPAddress(address))
        builder = (
            _builder(_name(node_id), self._certificate.subject, key, lifetime)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(
                x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH, x509.ExtendedKeyUsageOID.CLIENT_AUTH]),
                critical=False,
            )
        )
        return _certificate_text(_signed(builder, key, self._key, self._certificate))


def ip_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def new_key() -> Any:
    """A random key on the curve P-256. Browsers refuse Ed25519."""
    _, ec, _, _ = cryptography()
    return ec.generate_private_key(ec.SECP256R1())


def _name(text: str) -> Any:
    x509, *_ = cryptography()
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)])


def cryptography() -> tuple[Any, Any, Any, Any]:
    """Import cryptography. Raises: ConfigError if it is not installed."""
    try:
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec
    except ImportError:
        raise ConfigError(
            "making certificates needs the package cryptography", hint=f"for {ENVIRONMENT}: pip install cryptography"
        ) from None
    return x509, ec, serialization, hashes


def _builder(subject: Any, issuer: Any, key: Any, lifetime: Lifetime) -> Any:
    x509, *_ = cryptography()
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(lifetime[0])
        .not_valid_after(lifetime[1])
    )


def _signed(builder: Any, key: Any, signer: Any, issuer: Any) -> Any:
    """``issuer`` is the certificate of ``signer``, or None for a new CA."""
    x509, _, _, hashes = cryptography()
    from cryptography.hazmat.primitives.asymmetric import ed448, ed25519

    ca = issuer is None
    # OpenSSL finds the issuer by the id in its certificate, which other tools compute in other ways.
    issuer_id = x509.SubjectKeyIdentifier.from_public_key(signer.public_key())
    with suppress(ValueError, x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        issuer_id = issuer_id if ca else issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    has_own_hash = isinstance(signer, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=ca,
        crl_sign=ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        builder.add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_id), critical=False)
        .sign(signer, None if has_own_hash else hashes.SHA256())
    )


def _certificate_text(certificate: Any) -> bytes:
    *_, serialization, _ = cryptography()
    return bytes(certificate.public_bytes(serialization.Encoding.PEM))


def key_text(key: Any) -> bytes:
    *_, serialization, _ = cryptography()
    form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return bytes(key.private_bytes(*form))
