"""The files of ``raftkit certs dev``: a CA, and the certificates of its nodes."""

import datetime
import re
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from raftkit_core.admin.certificates import LOCAL_HOSTS, NODE_URI, examine
from raftkit_core.admin.issuer import NODE_DAYS, Issuer, Lifetime, cryptography, ip_address, key_text, new_key
from raftkit_core.admin.tokens import changing
from raftkit_core.errors import ConfigError
from raftkit_core.util.durable_files import write_durably, write_for_same_readers
from raftkit_core.util.pem import load_own, load_pair, read_certificates, read_pem

CA_DAYS = 3650
CLOCK_SLACK = datetime.timedelta(minutes=5)
_CA_NAME = "raftkit development CA"
_OTHER_CA = "put both files of one CA there, or write to another folder: --out DIR"
_DNS_NAME = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9-]{1,63}(?<!-))*\.?")


def is_host(text: str) -> bool:
    """Whether ``text`` is a host name or an IP address that a certificate can contain."""
    return ip_address(text) is not None or _DNS_NAME.fullmatch(text) is not None


class Issued(NamedTuple):
    """The files of a node's certificate."""

    cert: Path
    key: Path
    omitted: list[str]
    """The default names that the CA does not allow."""


class Authority:
    """A CA that signs certificates for nodes. Keep its key off the nodes: with it anyone can add a peer."""

    def __init__(self, issuer: Issuer) -> None:
        self._issuer = issuer

    @classmethod
    def in_folder(cls, folder: Path) -> tuple[Authority, bool]:
        """Load the CA in ``folder``, or create it. Also returns whether it was created. Raises: ConfigError."""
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
            return cls(Issuer(*_read_authority(cert_file, key_file))), False
        key = new_key()
        issuer = Issuer.self_signed(_CA_NAME, key, _lifetime(CA_DAYS))
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        # A ca.pem without its key would pass for the user's own CA.
        _write_file(unfinished, issuer.certificate_text, write_for_same_readers)
        _write_file(key_file, key_text(key), write_durably)
        unfinished.replace(cert_file)
        return cls(issuer), True

    def issue(self, folder: Path, hosts: Mapping[str, Sequence[str]]) -> dict[str, Issued]:
        """Write a new certificate and key for each node in ``hosts``, or for none if the nodes would refuse one.

        A certificate is valid for the node's hosts, and also for those of the certificate that it replaces. It names
        the node's id and this machine too, unless the CA's name constraints forbid that.

        Raises: ConfigError.
        """
        made = {node_id: self._make(folder, node_id, each) for node_id, each in hosts.items()}
        for files, certificate, key in made.values():
            _write_file(files.key, key, write_durably)
            _write_file(files.cert, certificate, write_for_same_readers)
        return {node_id: files for node_id, (files, _, _) in made.items()}

    def _make(self, folder: Path, node_id: str, hosts: Sequence[str]) -> tuple[Issued, bytes, bytes]:
        cert_file = folder / f"{node_id}.pem"
        former = _hosts_of(cert_file) if cert_file.exists() else []
        defaults = (node_id, *LOCAL_HOSTS)
        names = [name for name in dict.fromkeys((node_id, *former, *hosts, *LOCAL_HOSTS)) if is_host(name)]
        if invalid := [name for name in (*former, *hosts) if name not in (node_id, *names)]:
            raise ConfigError(f"{invalid[0][:80]!r} is neither a host name nor an IP address")
        key = new_key()
        private = key_text(key)

        def certify(names: list[str]) -> bytes:
            return self._issuer.certify(node_id, key, names, _lifetime(NODE_DAYS))

        def problems_with(names: list[str]) -> str:
            pair = certify(names) + private
            return _problems(folder, node_id, lambda context: load_pair(context, pair), *set(hosts).intersection(names))

        omitted = []
        if problems_with(names):
            omitted = [name for name in names if name in defaults and name not in hosts and problems_with([name])]
            names = [name for name in names if name not in omitted]
            if problems := problems_with(names):
                kept = f"; to drop its former hosts, remove {cert_file}" if set(names) - set(hosts) else ""
                raise ConfigError(
                    f"the nodes would refuse a certificate of {folder / 'ca.pem'} for"
                    f" {', '.join([NODE_URI + node_id, *names])}: {problems}",
                    hint=f"use a CA that is valid now, and whose name constraints allow these names{kept}",
                )
        return Issued(cert_file, folder / f"{node_id}.key", omitted), certify(names), private


def _problems(folder: Path, node_id: str, load: Callable[[ssl.SSLContext], object], *hosts: str) -> str:
    """Why nodes with the CA in ``folder`` would refuse the certificate that ``load`` puts into a context; "" if they
    would accept it. Raises: ConfigError, and what ``load`` raises."""
    calling, called = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    for context in calling, called:
        load(context)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        try:
            context.load_verify_locations(cadata=read_certificates(folder / "ca.pem"))
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            raise ConfigError(f"the CA file {folder / 'ca.pem'} cannot be used: {reason}") from None
    own = examine(calling, called, *hosts)
    if not own.problems and node_id not in own.ids:
        return f"it is that of {', '.join(sorted(own.ids)) or 'no node'}"
    return "; ".join(own.problems)


def _read_authority(cert_file: Path, key_file: Path) -> tuple[Any, Any]:
    """Return the certificate and the key of a CA. Raises: ConfigError."""
    x509, _, serialization, _ = cryptography()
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
    cryptography()
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    with changing(folder / "ca.pem"):
        yield Authority.in_folder(folder)


def has_own_ca(folder: Path) -> bool:
    """Whether ``folder`` has a CA without its key, so that the certificates must come from elsewhere."""
    return (folder / "ca.pem").exists() and not (folder / "ca.key").exists()


def issued_files(folder: Path, node_id: str, host: str) -> Issued:
    """The certificate and the key that the user's own CA has issued for a node at ``host``. Raises: ConfigError."""
    cert_file, key_file = folder / f"{node_id}.pem", folder / f"{node_id}.key"
    try:
        problems = _problems(folder, node_id, lambda context: load_own(context, cert_file, key_file), host)
    except ValueError as error:
        raise ConfigError(
            f"{folder / 'ca.key'} is missing, and {node_id} has no usable certificate: {error}",
            hint=f"put that key back, or let your own CA issue {cert_file} with {key_file}",
        ) from None
    if problems:
        raise ConfigError(
            f"the nodes would refuse {cert_file}: {problems}",
            hint=f"let your CA issue one for {host} and the URI {NODE_URI}{node_id}, with serverAuth and clientAuth",
        )
    return Issued(cert_file, key_file, [])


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
    return [name for name in _describe_former(cert_file)["names"] if not name.startswith(NODE_URI)]


def _describe_former(cert_file: Path) -> dict[str, Any]:
    try:
        return describe(cert_file)
    except ConfigError as error:
        raise ConfigError(error.message, hint="remove it, and name its hosts again: --host NAME") from None


def describe(path: Path) -> dict[str, Any]:
    """The content of a certificate, without its key. Raises: ConfigError."""
    x509, *_ = cryptography()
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


def _lifetime(days: int) -> Lifetime:
    now = datetime.datetime.now(datetime.UTC)
    return now - CLOCK_SLACK, now + datetime.timedelta(days=days)


def _write_file(path: Path, content: bytes, write: Callable[[Path, bytes], None]) -> None:
    try:
        write(path, content)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror or error}") from None
