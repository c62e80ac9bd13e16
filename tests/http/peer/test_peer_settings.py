"""Valid and invalid network URLs and peer addresses."""

import asyncio
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from raftkit_core.clock import SystemClock
from raftkit_core.errors import BadAdapterUrl, ConfigError, PluginError, UnknownOption, Unreachable
from raftkit_core.plugins import load_plugins
from raftkit_core.testing.recording_service import RecordingService
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.membership import Node
from raftkit_core.types.security import Security
from raftkit_http.client.endpoints import normalize
from raftkit_http.peer.network import HttpNetworkFactory
from raftkit_http.protocol.settings import Address, HttpSettings, parse_peer_address


def test_a_loopback_address_needs_no_security_settings_and_is_advertised() -> None:
    factory = HttpNetworkFactory(HttpSettings.parse("http://127.0.0.1:7401"))
    assert factory.advertised().peer == "http://127.0.0.1:7401"
    assert HttpSettings.parse("http://[::1]:7401").listen.url == "http://[::1]:7401"
    assert HttpSettings.parse("http://localhost:7401").listen.host == "localhost"


def test_the_advertise_option_sets_the_address_that_peers_use() -> None:
    settings = HttpSettings.parse("http://0.0.0.0:7401?advertise=http://n1.example:7401&insecure=true")
    assert HttpNetworkFactory(settings).advertised().peer == "http://n1.example:7401"


def test_an_unknown_port_cannot_be_advertised() -> None:
    with pytest.raises(ConfigError, match="not known before"):
        HttpNetworkFactory(HttpSettings.parse("http://127.0.0.1:0")).advertised()


@pytest.mark.parametrize(
    ("url", "error", "words"),
    [
        ("http://10.0.0.1:7401", ConfigError, "without TLS"),
        ("http://0.0.0.0:7401?insecure=true", ConfigError, "not an address that another"),
        ("http://127.0.0.1:7401?advertise=http://0.0.0.0:7401", ConfigError, "not an address that another"),
        ("https://127.0.0.1:7401", ConfigError, "needs ca, cert, key"),
        ("http://127.0.0.1:7401?clients=https://127.0.0.1:7402", ConfigError, "needs cert, key"),
        ("http://127.0.0.1:7401?advertise=https://n1:7401", ConfigError, "one has TLS"),
        ("http://127.0.0.1:7401?clients=http://10.0.0.1:7402", ConfigError, "without TLS"),
        ("http://127.0.0.1:7401?clients=http://0.0.0.0:7402&insecure=true", ConfigError, "not an address that another"),
        ("http://127.0.0.1:7401?advertise_clients=http://n1:7402", ConfigError, "no meaning without clients"),
        ("http://127.0.0.1:7401?snapshot_rate=1KiB", ConfigError, "1024 bytes a second"),
        ("http://127.0.0.1:7401?snapshot_rate=fast", BadAdapterUrl, "snapshot_rate"),
        ("http://127.0.0.1:7401?colour=red", UnknownOption, "no option 'colour'"),
        ("http://127.0.0.1:7401?insecure=maybe", BadAdapterUrl, "true or false"),
        ("http://127.0.0.1:7401?insecure=true&insecure=true", BadAdapterUrl, "twice"),
        ("http://127.0.0.1:7401?insecure", BadAdapterUrl, "cannot be read"),
        ("http://:7401", BadAdapterUrl, "needs a host"),
        ("http://127.0.0.1:99999", BadAdapterUrl, "cannot be read"),
        ("http://127.0.0.1:7401/path", BadAdapterUrl, "more than a host and a port"),
    ],
)
def test_a_wrong_network_url_says_what_is_wrong(url: str, error: type[PluginError], words: str) -> None:
    with pytest.raises(error, match=words):
        HttpSettings.parse(url)


def test_an_address_without_a_port_gets_the_default_port_of_its_scheme() -> None:
    settings = HttpSettings.parse("http://127.0.0.1?clients=http://127.0.0.1:80&advertise_clients=http://localhost")
    assert (settings.listen.port, settings.advertise_clients) == (80, Address("localhost", 80))
    assert parse_peer_address("https://n1.example").url == "https://n1.example:443"
    assert normalize("https://[::1]/") == "https://[::1]:443"
    factory = HttpNetworkFactory(HttpSettings.parse("http://127.0.0.1:7401"))
    node = Node("http://N1.example", client="https://n1.example", tags={"zone": "a"})
    assert factory.canonical(node) == Node("http://n1.example:80", "https://n1.example:443", tags={"zone": "a"})
    assert factory.canonical(Node("tcp://n1")) == Node("tcp://n1")


@pytest.mark.claim("threat-T12")
@pytest.mark.parametrize(
    "peer",
    [
        "",
        "n2",
        "file:///etc/passwd",
        "unix:/run/x",
        "http://user:pw@host:1",
        "http://host:1/path",
        "http://host:1?x=y",
        "http://host:1#f",
        "http://host:0",
        "http://host:1\r\nX: y",
        "http://ho st:1",
        "http://[::1:1",
        "https://host:1",
        "http://169.254.169.254:80",
        "http://[::ffff:169.254.169.254]:80",
        "http://[fe80::1]:80",
        "http://224.0.0.1:80",
        "http://0.0.0.0:80",
        "gopher://host:1",
        "http://host:port",
    ],
)
def test_an_invalid_or_unsafe_peer_address_is_refused(peer: str) -> None:
    with pytest.raises(ConfigError):
        HttpNetworkFactory(HttpSettings.parse("http://127.0.0.1:7401")).validate_address(peer)


@pytest.mark.claim("threat-T12")
def test_peer_networks_restricts_the_addresses_of_members() -> None:
    inside = Security(peer_networks=("10.0.0.0/8", "fd00::/8"))
    factory = HttpNetworkFactory(HttpSettings.parse("http://127.0.0.1:7401", inside))
    for peer in ("http://10.1.2.3:1", "http://[fd00::1]:1", "http://n2.example:1"):
        factory.validate_address(peer)
    for peer in ("http://127.0.0.1:1", "http://11.0.0.1:1", "http://[fe80::1]:1"):
        with pytest.raises(ConfigError, match="may not be used"):
            factory.validate_address(peer)
    with pytest.raises(ConfigError, match="peer_networks"):
        HttpSettings.parse("http://127.0.0.1:7401", Security(peer_networks=("10.0.0.1/8",)))


@pytest.mark.real_io
@pytest.mark.claim("threat-T12")
async def test_a_name_that_resolves_to_a_forbidden_address_is_not_called() -> None:
    calls: list[asyncio.StreamWriter] = []
    server = await asyncio.start_server(lambda _, writer: calls.append(writer), "127.0.0.1", 0)
    factory = HttpNetworkFactory(HttpSettings.parse("http://127.0.0.1:0", Security(peer_networks=("10.0.0.0/8",))))
    port = server.sockets[0].getsockname()[1]
    net = factory.connect("n2", Node(f"http://localhost:{port}"), RecordingService("n1"))
    try:
        with pytest.raises(Unreachable, match="no address that a member may have"):
            await net.hello(3)
        assert calls == []
    finally:
        await factory.close()
        server.close()


@pytest.mark.claim("threat-T5")
def test_a_network_address_needs_tls_and_tokens_or_insecure(tmp_path: Path) -> None:
    files = Security(ca=tmp_path / "ca", cert=tmp_path / "crt", key=tmp_path / "key")
    with pytest.raises(ConfigError, match="without TLS"):
        HttpSettings.parse("http://192.0.2.1:7401", Security(tokens=tmp_path / "tokens"))
    with pytest.raises(ConfigError, match="without tokens"):
        HttpSettings.parse("https://192.0.2.1:7401", files)
    with pytest.raises(ConfigError, match="without tokens"):
        HttpSettings.parse("https://192.0.2.1:7401?clients=https://192.0.2.1:7402", files)
    with pytest.raises(ConfigError, match="without TLS"):
        HttpSettings.parse("https://192.0.2.1:7401?clients=http://192.0.2.1:7402", files)
    HttpSettings.parse("https://192.0.2.1:7401?clients=http://127.0.0.1:7402", files)
    HttpSettings.parse("https://192.0.2.1:7401", msgspec.structs.replace(files, tokens=tmp_path / "tokens"))
    HttpSettings.parse("http://192.0.2.1:7401?insecure=true")
    HttpSettings.parse("http://192.0.2.1:7401", Security(insecure=True))


def test_the_http_network_is_found_by_its_scheme() -> None:
    context = AdapterContext("n1", clock=SystemClock())
    loaded = load_plugins()
    factory = loaded.network("http://127.0.0.1:7401", context)
    assert isinstance(factory, HttpNetworkFactory)
    with pytest.raises(ConfigError, match="needs ca, cert, key"):
        loaded.network("https://127.0.0.1:7401", context)


def test_the_plugin_loads_without_aiohttp() -> None:
    code = "import sys, raftkit_http.plugin; print('aiohttp' in sys.modules)"
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert found.stdout.strip() == "False"
