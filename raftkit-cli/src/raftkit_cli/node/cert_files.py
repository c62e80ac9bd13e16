"""Creates the CA and the node certificates of ``raftkit certs dev``. The only module that needs cryptography."""

from __future__ import annotations

import datetime
import ipaddress
import re
import ssl
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftkit_core.admin.tokens import changing
from raftkit_core.errors import ConfigError
from raftkit_core.util.durable_files import write_durably, write_for_same_readers
from raftkit_core.util.pem import load_own, read_pem
from raftkit_core.util.upgrade_hints import ENVIRONMENT

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes

CA_DAYS = 3650
NODE_DAYS = 824
"""Lifetime of a node certificate in days. Together with ``CLOCK_SLACK`` it must not exceed 825 days, the limit of some
clients."""
CLOCK_SLACK = datetime.timedelta(minutes=5)
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
_CA_NAME = "raftkit development CA"
_OTHER_CA = "put both files of one CA there, or write to another folder: --out DIR"
_DNS_NAME = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9-]{1,63}(?<!-))*\.?")


def is_host(text: str) -> bool:
    """Whether ``text`` is a host name or an IP address that a certificate can contain."""
    return _ip_address(text) is not None or _DNS_NAME.fullmatch(text) is not None


def _ip_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


class Authority:
    """A CA that signs certificates for nodes. Keep its key off the nodes: with it anyone can add a peer."""

    def __init__(self, certificate: x509.Certificate, key: CertificateIssuerPrivateKeyTypes) -> None:
        self._certificate = certificate
        self._key = key

    @classmethod
    def in_folder(cls, folder: Path) -> tuple[Authority, bool]:
        """Load the CA in ``folder``, or create it. Also returns whether it was created. Raises: ConfigError."""
        x509, ec, _, _ = _cryptography()
        cert_file, key_file = folder / "ca.pem", folder / "ca.key"
        unfinished = folder / ".ca.pem.new"
        if unfinished.exists() and key_file.exists() and not cert_file.exists():
            unfinished.replace(cert_file)
        if cert_file.exists() != key_file.exists():
            missing = key_file if cert_file.exists() else cert_file
            raise ConfigError(
                f"{missing} is missing beside the other half of a CA",
                hint="put it back, or name another folder: --out FOLDER",
            )
        if cert_file.exists():
            return cls(*_read_authority(cert_file, key_file)), False
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, _CA_NAME)])
        builder = _builder(name, name, key, CA_DAYS).add_extension(
            x509.BasicConstraints(ca=True, path_length=0), critical=True
        )
        certificate = _signed(builder, key, key, None)
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        _write(unfinished, certificate)  # a ca.pem without its key would pass for the user's own CA
        _write_key(key_file, key)
        unfinished.replace(cert_file)
        return cls(certificate, key), True

    def issue(self, folder: Path, node_id: str, hosts: tuple[str, ...]) -> tuple[Path, Path]:
        """Write a new certificate and key for ``node_id``, and return their paths.

        The certificate is valid for ``hosts``, and also for the hosts of the certificate that it replaces.

        Raises: ConfigError.
        """
        x509, ec, _, _ = _cryptography()
        cert_file, key_file = folder / f"{node_id}.pem", folder / f"{node_id}.key"
        former = _hosts_of(cert_file) if cert_file.exists() else []
        key = ec.generate_private_key(ec.SECP256R1())
        names: list[Any] = [x509.UniformResourceIdentifier(f"raftkit:node:{node_id}")]
        for host in dict.fromkeys((node_id, *former, *hosts, *LOCAL_HOSTS)):
            address = _ip_address(host)
            if address is not None:
                names.append(x509.IPAddress(address))
            elif is_host(host):
                names.append(x509.DNSName(host.rstrip(".")))
            elif host != node_id:
                raise ConfigError(f"{host[:80]!r} is neither a host name nor an IP address")
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, node_id)])
        builder = (
            _builder(subject, self._certificate.subject, key, NODE_DAYS)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(
                x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH, x509.ExtendedKeyUsageOID.CLIENT_AUTH]),
                critical=False,
            )
        )
        certificate = _signed(builder, key, self._key, self._certificate)
        _write_key(key_file, key)
        _write(cert_file, certificate)
        return cert_file, key_file


def _read_authority(cert_file: Path, key_file: Path) -> tuple[Any, Any]:
    """Return the certificate and the key of a CA. Raises: ConfigError."""
    x509, _, serialization, _ = _cryptography()
    from cryptography.exceptions import UnsupportedAlgorithm

    path = cert_file
    try:
        certificate = x509.load_pem_x509_certificate(read_pem(path))
        key = serialization.load_pem_private_key(read_pem(path := key_file), None)
    except TypeError:
        raise ConfigError(
            f"the CA in {path.parent} cannot be read: {path} is encrypted",
            hint="openssl pkey decrypts it; or move it away, and let that CA issue the nodes' certificates",
        ) from None
    except (OSError, ValueError, UnsupportedAlgorithm) as error:
        reason = getattr(error, "strerror", None) or f"it has no usable {'key' if path is key_file else 'certificate'}"
        raise ConfigError(f"the CA in {path.parent} cannot be read: {path}: {reason}", hint=_OTHER_CA) from None
    form = (serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    if key.public_key().public_bytes(*form) != certificate.public_key().public_bytes(*form):
        raise ConfigError(f"{key_file} is not the key of {cert_file}", hint=_OTHER_CA)
    if getattr(certificate, "public_key_algorithm_oid", None) == x509.SignatureAlgorithmOID.RSASSA_PSS:
        raise ConfigError(f"{key_file} is an RSA-PSS key, with which raftkit cannot sign", hint=_OTHER_CA)
    return certificate, key


@contextmanager
def locked_authority(folder: Path) -> Iterator[tuple[Authority, bool]]:
    """As :meth:`Authority.in_folder`. Other commands wait for the block, so that they all use one CA."""
    _cryptography()
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    with changing(folder / "ca.pem"):
        yield Authority.in_folder(folder)


def has_own_ca(folder: Path) -> bool:
    """Whether ``folder`` has a CA without its key, so that the certificates must come from elsewhere."""
    return (folder / "ca.pem").exists() and not (folder / "ca.key").exists()


def issued_files(folder: Path, node_id: str) -> tuple[Path, Path]:
    """The certificate and the key that the user's own CA has issued. Raises: ConfigError."""
    cert_file, key_file = folder / f"{node_id}.pem", folder / f"{node_id}.key"
    try:
        load_own(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), cert_file, key_file)
    except ValueError as error:
        raise ConfigError(
            f"{folder / 'ca.key'} is missing, and {node_id} has no usable certificate: {error}",
            hint=f"put that key back, or let your own CA issue {cert_file} with {key_file}",
        ) from None
    return cert_file, key_file


def check_replaceable(folder: Path, node_ids: Iterable[str]) -> None:
    """Check that the files for these nodes would replace neither the CA nor a certificate of a foreign CA, whose key
    could not be made again. Raises: ConfigError."""
    for node_id in node_ids:
        cert_file = folder / f"{node_id}.pem"
        ca_file = folder / "ca.pem"
        if node_id.lower() == "ca":  # some file systems ignore case
            raise ConfigError(
                f"the certificate of a node named {node_id} would replace the CA, {ca_file}",
                hint="give the node another id",
            )
        if not cert_file.exists():
            continue
        issuer = _describe_former(cert_file)["issuer"]
        if issuer != f"CN={_CA_NAME}" and not (ca_file.exists() and issuer == describe(ca_file)["subject"]):
            raise ConfigError(
                f"{cert_file} is from another CA, {issuer}: nothing is overwritten",
                hint="move it and its key away, or name another folder: --out FOLDER",
            )


def _hosts_of(cert_file: Path) -> list[str]:
    """Return the hosts that the certificate is valid for. Raises: ConfigError."""
    return [name for name in _describe_former(cert_file)["names"] if not name.startswith("raftkit:node:")]


def _describe_former(cert_file: Path) -> dict[str, Any]:
    try:
        return describe(cert_file)
    except ConfigError as error:
        raise ConfigError(error.message, hint="remove it, and name its hosts again: --host NAME") from None


def describe(path: Path) -> dict[str, Any]:
    """The content of a certificate, without its key. Raises: ConfigError."""
    x509, *_ = _cryptography()
    try:
        certificate = x509.load_pem_x509_certificate(read_pem(path))
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or "no certificate in PEM"
        raise ConfigError(
            f"{path} cannot be read: {reason}", hint="name a certificate as PEM, such as raftkit certs dev makes"
        ) from None
    names: list[str] = []
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = [str(name.value) for name in found]
    except x509.ExtensionNotFound:
        pass
    return {
        "file": str(path),
        "subject": certificate.subject.rfc4514_string(),
        "issuer": certificate.issuer.rfc4514_string(),
        "names": names,
        "valid_from": certificate.not_valid_before_utc.isoformat(),
        "valid_until": certificate.not_valid_after_utc.isoformat(),
        "days_left": (certificate.not_valid_after_utc - datetime.datetime.now(datetime.UTC)).days,
    }


def _cryptography() -> tuple[Any, Any, Any, Any]:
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


def _builder(subject: Any, issuer: Any, key: Any, days: int) -> Any:
    x509, *_ = _cryptography()
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SLACK)
        .not_valid_after(now + datetime.timedelta(days=days))
    )


def _signed(builder: Any, key: Any, signer: Any, issuer: Any) -> Any:
    """``issuer`` is the certificate of ``signer``, or None for a new CA."""
    x509, _, _, hashes = _cryptography()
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


def _write(path: Path, certificate: Any) -> None:
    *_, serialization, _ = _cryptography()
    _write_file(path, certificate.public_bytes(serialization.Encoding.PEM), write_for_same_readers)


def _write_key(path: Path, key: Any) -> None:
    *_, serialization, _ = _cryptography()
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    _write_file(path, pem, write_durably)


def _write_file(path: Path, content: bytes, write: Callable[[Path, bytes], None]) -> None:
    try:
        write(path, content)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror or error}") from None
