"""A node reports at its start, and after a renewal, if its peers will refuse its certificate."""

import asyncio
import logging
import re
import ssl
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

from raftkit_core import open_raft
from raftkit_core.errors import ConfigError, Unreachable
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.security import Security
from raftkit_http import Client
from raftkit_http.peer.network import HttpNetworkFactory
from raftkit_http.protocol.expiry import date_of, read_lifetimes
from raftkit_http.protocol.settings import HttpSettings
from raftkit_http.protocol.tls import TlsContexts

pytestmark = pytest.mark.real_io

BOTH = (Usage.SERVER_AUTH, Usage.CLIENT_AUTH)
Issue = Callable[..., Security]


@pytest.fixture
def issue(authority: Any, tmp_path: Path) -> Issue:
    """Return a function that writes a certificate for n1, in the variants that users' own tools produce."""
    ca = x509.load_pem_x509_certificate(authority.ca_file.read_bytes())
    ca_key = serialization.load_pem_private_key(authority.ca.private_key_pem.bytes(), None)

    def made(
        host: str = "127.0.0.1", usages: tuple[Any, ...] = BOTH, ends_in_days: float = 200, node_id: str = "n1"
    ) -> Security:
        key = ec.generate_private_key(ec.SECP256R1())
        names = [x509.DNSName(node_id), x509.IPAddress(ip_address(host))]
        end = datetime.now(UTC) + timedelta(days=ends_in_days)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([]))
            .issuer_name(ca.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(end - timedelta(days=300))
            .not_valid_after(end)
            .add_extension(x509.SubjectAlternativeName(names), critical=True)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.public_key()), critical=False)
            .sign(ca_key, hashes.SHA256())  # type: ignore[arg-type]
        )
        cert_file, key_file = tmp_path / "own.pem", tmp_path / "own.key"
        cert_file.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
        key_file.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        key_file.chmod(0o600)
        return Security(ca=authority.ca_file, cert=cert_file, key=key_file)

    return made


@pytest.mark.slow
@pytest.mark.claim("threat-T28")
@pytest.mark.parametrize(
    ("how", "told"),
    [
        ({}, ""),
        ({"usages": (Usage.SERVER_AUTH,)}, "needs both serverAuth and clientAuth"),
        ({"usages": (Usage.CLIENT_AUTH,)}, "needs both serverAuth and clientAuth"),
        ({"host": "10.9.8.7"}, "it does not name 127.0.0.1"),
        ({"ends_in_days": -1}, "it has expired"),
        ({"ends_in_days": 3}, "renew it"),
    ],
)
def test_a_starting_node_logs_why_peers_will_refuse_its_certificate(
    issue: Issue, how: dict[str, Any], told: str, caplog: pytest.LogCaptureFixture
) -> None:
    TlsContexts(issue(**how), "127.0.0.1").check_own("n1")
    assert told in caplog.text
    assert len(caplog.records) == (1 if told else 0)


@pytest.mark.slow
@pytest.mark.claim("threat-T28")
@pytest.mark.parametrize(
    ("how", "told"),
    [
        ({"usages": (Usage.SERVER_AUTH,)}, "clientAuth"),
        ({"host": "10.9.8.7"}, "does not name"),
        ({"node_id": "n2"}, "is that of n2"),
    ],
)
def test_a_renewed_certificate_that_peers_refuse_is_not_used(issue: Issue, how: dict[str, Any], told: str) -> None:
    tls = TlsContexts(issue(), "127.0.0.1")
    former = tls.client
    issue(**how)
    depths = []
    for _ in range(3):
        with pytest.raises(ConfigError, match=told) as refused:
            tls.refresh()
        depths.append(len(refused.traceback))
    assert depths[1] == depths[2], "a traceback that grows keeps memory"
    assert tls.client is former
    issue()
    assert tls.refresh()
    assert tls.client is not former


def expiry_of(path: Path | None) -> float:
    assert path is not None
    return x509.load_pem_x509_certificate(path.read_bytes()).not_valid_after_utc.timestamp()


@pytest.mark.slow
async def test_log_and_metrics_follow_the_certificate_in_use(issue: Issue, caplog: pytest.LogCaptureFixture) -> None:
    security = issue(ends_in_days=100)
    caplog.set_level(logging.INFO, "raftkit.audit")
    url = f"https://127.0.0.1:{free_ports(1)[0]}"
    tls = ssl.create_default_context(cafile=security.ca)

    async def exported() -> dict[str, float]:
        async with aiohttp.ClientSession() as session, session.get(f"{url}/metrics", ssl=tls) as response:
            found = re.findall(r'certificate_expiry_timestamp_seconds{certificate="(.*)"} (.*)', await response.text())
        return {name: float(value) for name, value in found}

    async with open_raft("n1", storage="memory:", network=url, security=security) as raft:
        first = {"node": expiry_of(security.cert), "ca": expiry_of(security.ca)}
        assert await exported() == first
        issue(host="10.9.8.7")
        raft.reload()
        assert "the former certificates stay in use" in caplog.messages[-1]
        assert await exported() == first
        issue(ends_in_days=250)
        raft.reload()
        renewed = expiry_of(security.cert)
        assert f"read new certificates: {security.cert} is valid until {date_of(renewed)}" in caplog.messages[-1]
        assert await exported() == first | {"node": renewed}


@pytest.mark.slow
async def test_the_status_names_a_certificate_that_expires_soon_until_it_is_renewed(issue: Issue) -> None:
    security = issue(ends_in_days=29)
    url = f"https://127.0.0.1:{free_ports(1)[0]}"
    async with (
        open_raft("n1", storage="memory:", network=url, security=security) as raft,
        Client([url], ca=security.ca) as client,
    ):
        expected = f"certificate expires on {date_of(expiry_of(security.cert))}"
        assert (await client.status()).expiring_certificates == [expected]
        await raft.initialize(["n1"])
        assert (await raft.admin.health()).warnings == [f"n1's {expected}: renew it"]
        issue(ends_in_days=31)
        raft.reload()
        assert (await client.status()).expiring_certificates == []


@pytest.mark.slow
async def test_the_status_names_a_ca_and_a_certificate_for_clients_that_expire_soon(tmp_path: Path) -> None:
    now = datetime.now(UTC)
    ca = trustme.CA()
    real = x509.load_pem_x509_certificate(ca.cert_pem.bytes())
    ending = x509.CertificateBuilder(real.issuer, real.subject, real.public_key(), 1, extensions=list(real.extensions))
    ending = ending.not_valid_before(now - timedelta(days=900)).not_valid_after(now + timedelta(days=2))
    key = serialization.load_pem_private_key(ca.private_key_pem.bytes(), None)
    (tmp_path / "ca").write_bytes(ending.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    for name, age_days in (("peers", 1), ("clients", 100)):  # the first is short-lived, and half of its life is left
        lifetime = {"not_before": now - timedelta(days=age_days), "not_after": now + timedelta(days=1)}
        ca.issue_cert("n1", "127.0.0.1", **lifetime).private_key_and_cert_chain_pem.write_to_path(tmp_path / name)
        (tmp_path / name).chmod(0o600)
    peers, clients = tmp_path / "peers", tmp_path / "clients"
    security = Security(ca=tmp_path / "ca", cert=peers, key=peers, clients_cert=clients, clients_key=clients)
    peer_url, url = (f"https://127.0.0.1:{port}" for port in free_ports(2))
    async with (
        open_raft("n1", storage="memory:", network=f"{peer_url}?clients={url}", security=security),
        Client([url], ca=security.ca) as client,
    ):
        assert (await client.status()).expiring_certificates == [
            f"CA certificate expires on {date_of(expiry_of(security.ca))}",
            f"certificate for clients expires on {date_of(expiry_of(clients))}",
        ]


def test_the_ca_expiry_is_that_of_the_issuer_if_two_cas_share_a_name(tmp_path: Path) -> None:
    """Two CAs have the same name while a CA is being replaced. The two expiry years cover both X.509 time formats."""

    def certificate(name: str, key: Any, signer: Any, year: int) -> bytes:
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(f"CN={name}"))
            .issuer_name(x509.Name.from_rfc4514_string("CN=ca"))
            .public_key(key.public_key())
            .serial_number(year)
            .not_valid_before(datetime(2020, 1, 1, tzinfo=UTC))
            .not_valid_after(datetime(year, 1, 1, tzinfo=UTC))
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
            .sign(signer, hashes.SHA256())
            .public_bytes(serialization.Encoding.PEM)
        )

    old, new, own = (ec.generate_private_key(ec.SECP256R1()) for _ in range(3))
    (tmp_path / "ca.pem").write_bytes(certificate("ca", old, old, 2031) + certificate("ca", new, new, 2061))
    files = Security(ca=tmp_path / "ca.pem", cert=tmp_path / "n1.pem", key=tmp_path / "n1.key")
    form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    files.key.write_bytes(own.private_bytes(*form))
    for signer, year in ((old, 2031), (new, 2061)):
        (tmp_path / "n1.pem").write_bytes(certificate("n1", own, signer, 2040))
        expected = [datetime(each, 1, 1, tzinfo=UTC).timestamp() for each in (2040, year)]
        assert [until for _, until in read_lifetimes(files)] == expected


@pytest.mark.slow
def test_an_expired_certificate_is_replaced_by_any_new_one(issue: Issue) -> None:
    tls = TlsContexts(issue(ends_in_days=-1), "127.0.0.1")
    issue(usages=(Usage.SERVER_AUTH,))
    assert tls.refresh()


def test_a_certificate_for_clients_only_needs_no_client_auth_usage(
    issue: Issue, caplog: pytest.LogCaptureFixture
) -> None:
    security = issue(usages=(Usage.SERVER_AUTH,), host="10.9.8.7")
    settings = HttpSettings.parse("http://127.0.0.1:0?clients=https://127.0.0.1:0", security)
    HttpNetworkFactory(settings).check_certificate("n1")
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "reason", "hint"),
    [
        ({"ends_in_days": -1}, "its certificate has expired", "renew it"),
        ({"host": "10.9.8.7"}, "does not name the host that was called", "--host NAME"),
    ],
)
async def test_a_client_names_what_is_wrong_with_a_certificate(
    issue: Issue, how: dict[str, Any], reason: str, hint: str
) -> None:
    security = issue(**how)
    factory = HttpNetworkFactory(HttpSettings.parse("https://127.0.0.1:0", security))
    await factory.server.start()
    try:
        async with Client([factory.server.url], ca=security.ca, timeout=2) as client:
            with pytest.raises(Unreachable, match=reason) as caught:
                await client.status()
            assert hint in str(caught.value.hint)
    finally:
        await factory.close()


@pytest.mark.slow
async def test_clients_may_see_another_certificate_than_peers(
    issue: Issue, authority: Any, other_authority: Any
) -> None:
    """The certificate for clients is from a public CA, and for servers only. A renewed one is used at once."""
    public = other_authority.node("public", "localhost", "127.0.0.1")
    security = msgspec.structs.replace(authority.node("n1"), clients_cert=public.cert, clients_key=public.key)
    factory = HttpNetworkFactory(HttpSettings.parse("https://127.0.0.1:0?clients=https://127.0.0.1:0", security))
    await factory.server.start()
    await factory.clients.start()
    try:
        assert await _issuer_seen(factory.clients.port, public.ca) == "other-ca"
        authority.node("public", "localhost", "127.0.0.1")
        factory.reload()
        assert await _issuer_seen(factory.clients.port, authority.ca_file) == "ca"
    finally:
        await factory.close()


async def _issuer_seen(port: int, ca: Path) -> str:
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=ssl.create_default_context(cafile=ca))
    issuer = dict(field for (field,) in writer.get_extra_info("peercert")["issuer"])
    writer.close()
    return str(issuer["organizationName"])


@pytest.mark.parametrize(
    ("url", "told"),
    [
        ("https://127.0.0.1:0", "a listener of their own"),
        ("https://127.0.0.1:0?clients=http://127.0.0.1:0", "a listener of their own"),
        ("https://127.0.0.1:0?clients=https://127.0.0.1:0", "needs clients_key"),
        ("http://127.0.0.1:0?clients=https://127.0.0.1:0", "needs clients_key"),
    ],
)
def test_a_certificate_for_clients_requires_a_client_listener_and_a_key(authority: Any, url: str, told: str) -> None:
    node = authority.node("n1")
    with pytest.raises(ConfigError, match=told):
        HttpSettings.parse(url, msgspec.structs.replace(node, clients_cert=node.cert))


def test_a_plain_http_address_does_not_switch_off_tls_between_peers(authority: Any) -> None:
    node = authority.node("n1")
    security = msgspec.structs.replace(node, clients_cert=node.cert, clients_key=node.key)
    with pytest.raises(ConfigError, match="is not https://"):
        HttpSettings.parse("http://127.0.0.1:0?clients=https://127.0.0.1:0", security)


def test_a_node_warns_when_its_own_ca_is_dropped(issue: Issue, tmp_path: Path, caplog) -> None:
    security, ca = issue(), tmp_path / "trusted.pem"
    ca.write_bytes(security.ca.read_bytes())
    tls = TlsContexts(Security(ca=ca, cert=security.cert, key=security.key), "127.0.0.1")
    issue()
    assert (tls.refresh(), caplog.text) == (True, "")
    ca.write_bytes(trustme.CA().cert_pem.bytes() + b"\n")
    assert tls.refresh()
    assert "peers will refuse" in caplog.text
