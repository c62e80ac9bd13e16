"""``node init`` and ``certs dev`` write only certificates that the nodes accept."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_network
from pathlib import Path
from textwrap import indent

import pytest
import trustme
from company_ca import issue
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from raftkit_core.types.security import Security
from raftkit_http.protocol.tls import TlsContexts

pytestmark = pytest.mark.slow

DOMAIN = x509.DNSName("example.com")
NETWORK = x509.IPAddress(ip_network("10.0.0.0/8"))


def write_ca(*, permitted=None, excluded=None, days=(-1, 100), is_ca=True):
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=Issuing")
    first, last = (datetime.now(UTC) + timedelta(days=each) for each in days)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, first, last)
    builder = builder.add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
    if permitted or excluded:
        builder = builder.add_extension(x509.NameConstraints(permitted, excluded), critical=True)
    Path("certs").mkdir(exist_ok=True)
    Path("certs/ca.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    Path("certs/ca.key").write_bytes(key.private_bytes(*form))


def is_accepted(host):
    files = Security(ca=Path("n1/ca.pem"), cert=Path("n1/node.pem"), key=Path("n1/node.key"))
    contexts = TlsContexts(files, host)
    contexts.check_own("n1")
    return contexts.is_accepted


def names_of(raftkit, path):
    return raftkit.json("certs", "show", path, endpoint=None)["data"]["certificates"][0]["names"][1:]


def files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("constraints", "host", "names"),
    [
        ({}, "n1.example.com", ["n1", "n1.example.com", "localhost", "127.0.0.1", "::1"]),
        ({"permitted": [DOMAIN]}, "n1.example.com", ["n1.example.com", "127.0.0.1", "::1"]),
        ({"permitted": [DOMAIN, NETWORK]}, "10.0.0.1", ["10.0.0.1"]),
        ({"excluded": [x509.DNSName("localhost")]}, "10.0.0.1", ["n1", "10.0.0.1", "127.0.0.1", "::1"]),
    ],
)
@pytest.mark.thorough(unless=r"constraints0-n1\.example\.com-names0")
def test_only_the_default_names_that_the_ca_forbids_are_omitted(raftkit, constraints, host, names):
    write_ca(**constraints)
    raftkit.json("node", "init", f"n1={host}", endpoint=None)
    assert is_accepted(host)
    assert names_of(raftkit, "n1/node.pem") == names
    renewed = raftkit("certs", "dev", "n1", endpoint=None)
    assert ("does not name" in renewed.stderr) == bool(constraints)
    assert names_of(raftkit, "certs/n1.pem") == names


@pytest.mark.thorough
def test_a_renewal_by_a_narrower_ca_drops_default_names_but_no_host(raftkit):
    write_ca()
    raftkit.json("certs", "dev", "n1", "--host", "n1.example.com", endpoint=None)
    raftkit.json("certs", "dev", "n2", "--host", "n2.example.org", endpoint=None)
    write_ca(permitted=[DOMAIN, NETWORK])
    before = files()
    error = raftkit.json("certs", "dev", "n1", "n2", code=9, endpoint=None)["error"]
    assert ("n2.example.org" in error["message"], "n2.pem" in error["hint"], files()) == (True, True, before)
    raftkit.json("certs", "dev", "n1", endpoint=None)
    assert names_of(raftkit, "certs/n1.pem") == ["n1.example.com"]


@pytest.mark.parametrize(
    ("ca", "host", "cause"),
    [
        ({"permitted": [DOMAIN]}, "n2.example.org", "permitted subtree violation"),
        ({"permitted": [DOMAIN]}, "localhost", "permitted subtree violation"),
        ({"permitted": [x509.UniformResourceIdentifier("example.com")]}, "10.0.0.2", "raftkit:node:n1"),
        ({"days": (-2, -1)}, "10.0.0.2", "has expired"),
        ({"days": (1, 2)}, "10.0.0.2", "not valid yet"),
        ({"is_ca": False}, "10.0.0.2", "does not trust it"),
    ],
)
@pytest.mark.thorough(unless=r"^ca2-10\.0\.0\.2-raftkit:node:n1$")
def test_nothing_is_written_if_the_nodes_would_refuse_one_certificate(raftkit, ca, host, cause):
    write_ca(**ca)
    before = files()
    for words in ("node", "init", "n1=n1.example.com", f"n2={host}"), ("certs", "dev", "n1", "--host", host):
        assert cause in raftkit.json(*words, code=9, endpoint=None)["error"]["message"]
        assert files() == before


@pytest.mark.parametrize(
    ("mistake", "cause"),
    [
        ({}, None),
        ({"host": "10.0.0.2"}, "does not name 10.0.0.1"),
        ({"node_id": "n2"}, "it is that of n2"),
        ({"begins": -120, "ends": -60}, "has expired"),
        ({"ca": trustme.CA()}, "does not trust it"),
    ],
)
def test_node_init_checks_the_certificates_that_it_is_given(raftkit, mistake, cause):
    ca = trustme.CA().create_child_ca()
    made = issue(**{"ca": ca, "folder": Path("certs"), "node_id": "n1", "host": "10.0.0.1"} | mistake)
    comment = "# Autorité\n".encode("latin-1")
    Path("certs/n1.pem").write_bytes(comment + made.cert.read_bytes())
    Path("certs/n1.key").write_bytes(comment + made.key.read_bytes())
    Path("certs/ca.pem").write_bytes(comment + ca.cert_pem.bytes() + ca.private_key_pem.bytes())
    done = raftkit.json("node", "init", "n1=10.0.0.1", code=9 if cause else 0, endpoint=None)
    if cause:
        assert cause in done["error"]["message"]
        assert not Path("n1").exists()
    else:
        assert is_accepted("10.0.0.1")
        assert "PRIVATE KEY" not in Path("n1/ca.pem").read_text()


@pytest.mark.parametrize("prefix", ["# ", "  "])
def test_a_disabled_ca_above_the_current_one_does_not_sign(raftkit, prefix):
    paths = (Path("certs/ca.pem"), Path("certs/ca.key"))
    write_ca()
    former = [indent(path.read_text(), prefix) for path in paths]
    raftkit.json("certs", "dev", "n0", "--out", "current", endpoint=None)
    for path, text in zip(paths, former, strict=True):
        path.write_text(text + Path("current", path.name).read_text())
    raftkit.json("node", "init", "n1=10.0.0.1", endpoint=None)
    Path("n1/ca.pem").write_bytes(Path("current/ca.pem").read_bytes())
    assert is_accepted("10.0.0.1")
