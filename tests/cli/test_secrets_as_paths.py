"""No error quotes a key, token or password that was given in place of its file."""

import base64
import json
import re
import socket
import traceback
from pathlib import Path
from urllib.parse import quote

import pytest
import trustme
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftkit_core import open_raft
from raftkit_core.config_file import parse_node_file
from raftkit_core.errors import ConfigError, RaftError
from raftkit_core.types.security import Security
from raftkit_core.util.passwords import masked
from raftkit_core.util.token_secrets import new_secret, refuse_secret_as_path
from raftkit_http import SyncClient

KEY = trustme.CA().private_key_pem.bytes().decode()
SECRETS = {
    "key": KEY,
    "key in one line": KEY.replace("\n", "\\n"),
    "key in base64": base64.b64encode(KEY.encode()).decode(),
    "key without its markers": KEY.split("-----")[2],
    "token": new_secret() + "\n",
}
LIKE_A_TOKEN = "raftkit_production_cluster_backup_2027-01-05_120000"
FILES = ("ca", "cert", "key", "clients_cert", "clients_key", "tokens")
URL = "https://127.0.0.1:0"
each_secret = pytest.mark.parametrize("secret", SECRETS.values(), ids=SECRETS)


@pytest.fixture
def unused_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def assert_hidden(secret, output):
    assert not [word for word in re.findall(r"[\w-]{12}", secret) if word in output]


def trace_of(call):
    with pytest.raises(RaftError) as caught:
        call()
    return "".join(traceback.format_exception(caught.value))


def start(**options):
    with open_raft("n1", **{"network": "memory:", "data_dir": "data"} | options):
        pass


@pytest.mark.slow
@each_secret
def test_arguments_of_a_program(secret, unused_port):
    files = dict.fromkeys(FILES, "missing")
    network = f"{URL}?clients={URL}"
    for trace in (
        *(trace_of(lambda n=n: start(network=network, security=Security(**files | {n: secret}))) for n in FILES),
        *(
            trace_of(lambda n=n: SyncClient([f"https://127.0.0.1:{unused_port}"], **{n: secret}))
            for n in ("ca", "token_file")
        ),
    ):
        assert "takes the name of a file" in trace
        assert_hidden(secret, trace)


@pytest.mark.slow
@each_secret
@pytest.mark.thorough(unless="key in base64")
def test_options_and_settings(raftkit, secret):
    def output_of(*words):
        done = raftkit("-v", *words, endpoint=None)
        assert done.exit_code
        return done.stdout + done.stderr

    node = ("node", "run", "--id", "n1", "--network", URL)
    outputs = [output_of(*node, option, secret) for option in ("--ca", "--cert", "--key", "--tokens")]
    outputs += [output_of("context", "set", "a", "-e", URL, option, secret) for option in ("--cacert", "--token-file")]
    outputs += [output_of("token", "list", "--tokens", secret), output_of("certs", "show", "--", secret)]
    for section, name in (*(("security", name) for name in FILES), ("client", "ca"), ("client", "token_file")):
        Path("n1.toml").write_text(f"[{section}]\n{name} = {json.dumps(secret)}")
        outputs.append(output_of("config", "check", "n1.toml"))
    for output in outputs:
        assert_hidden(secret, output)
        assert "name of a file" in output
    for words in ("certs", "show", secret), (*node, "--key", *secret.split()):
        assert_hidden(secret, output_of(*words))


@pytest.mark.slow
@each_secret
@pytest.mark.parametrize("written", [str, quote])
@pytest.mark.thorough(keep_one_in=3)
def test_options_of_a_redis_url(secret, written, unused_port):
    for name in "ca", "cert", "key", "password_file":
        url = f"rediss://127.0.0.1:{unused_port}/0?{name}={written(secret)}&timeout_ms=1"
        assert_hidden(secret, trace_of(lambda url=url: start(storage=url)))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["password_env", "password_file"])
@pytest.mark.parametrize(("option", "scheme"), [("--storage", "redis"), ("--state-machine", "redis-kv")])
def test_a_password_of_redis(raftkit, name, option, scheme, unused_port):
    password = "CORRECT_HORSE_BATTERY"
    url = f"{scheme}://127.0.0.1:{unused_port}/0?{name}={password}"
    done = raftkit("-v", "node", "run", "--id", "n1", "--network", "memory:", option, url, endpoint=None)
    assert f"that {name} names" in done.stderr
    assert_hidden(password, done.stdout + done.stderr)


@pytest.mark.slow
def test_every_kind_of_key_is_known_without_its_markers():
    keys = [rsa.generate_private_key(65537, 2048), *map(ec.generate_private_key, (ec.SECP256R1(), ec.SECP521R1()))]
    forms = [(key, form) for key in keys for form in (PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL)]
    forms += [(kind.generate(), PrivateFormat.PKCS8) for kind in (ed25519.Ed25519PrivateKey, ed448.Ed448PrivateKey)]
    for key, form in forms:
        with pytest.raises(ConfigError):
            refuse_secret_as_path(base64.b64encode(key.private_bytes(Encoding.DER, form, NoEncryption())), "key")


def test_names_of_files_are_neither_refused_nor_masked():
    Path(existing := new_secret()).touch()
    refuse_secret_as_path(existing, "key")
    for path in "certs/n1.key", "/MIGRATION/" + "Abc123/" * 40, "raftkit_" + "a" * 60, "/run/secrets/raftkit_key":
        refuse_secret_as_path(path, "key")
        assert path in masked(f"rediss://h/0?key={path}")
    for path in f"/backups/{LIKE_A_TOKEN}.snapshot", f"{LIKE_A_TOKEN}/n1.key":
        refuse_secret_as_path(path, "key")
    Path("my password").touch()
    assert "my%20password" in masked("redis://h/0?password_file=my%20password&db=1")


@pytest.mark.slow
def test_a_new_folder_may_have_a_name_like_a_token(raftkit):
    assert raftkit("certs", "dev", "n1", "--out", LIKE_A_TOKEN, endpoint=None).exit_code == 0
    assert Path(LIKE_A_TOKEN, "n1.pem").exists()


HEXADECIMAL = "9f3a5c7e1b2d4086" * 4


@pytest.mark.slow
@pytest.mark.parametrize("secret", [HEXADECIMAL, f"{HEXADECIMAL},{HEXADECIMAL}\n"])
def test_the_secret_of_a_cluster_in_place_of_a_clients_file(raftkit, secret, unused_port):
    url = f"https://127.0.0.1:{unused_port}"
    outputs = [trace_of(lambda n=n: SyncClient([url], **{n: secret})) for n in ("ca", "token_file")]
    for words in ["status"], ["context", "set", "a"]:
        for option in "--cacert", "--token-file":
            done = raftkit("-v", *words, option, secret, endpoint=url)
            outputs.append(done.stdout + done.stderr)
    for output in outputs:
        assert "takes the name of a file" in output
        assert_hidden(secret, output)


@pytest.mark.slow
@pytest.mark.thorough
def test_a_file_may_have_a_hexadecimal_name(raftkit):
    assert raftkit("token", "new", "app", "--role", "read", "--out", HEXADECIMAL, endpoint=None).exit_code == 0
    assert raftkit("context", "set", "a", "--token-file", HEXADECIMAL, endpoint=URL).exit_code == 0
    SyncClient(["https://127.0.0.1:1"], token_file=HEXADECIMAL)


@pytest.mark.slow
def test_settings_load_while_the_volume_with_their_credentials_is_not_mounted(tmp_path):
    tokens = tmp_path / "secrets" / "raftkit" / "access-tokens-of-production"
    assert parse_node_file(f"[security]\ntokens = {json.dumps(str(tokens))}").security.tokens == tokens
    with pytest.raises(ConfigError, match="looks like a secret"):
        parse_node_file(f'[security]\ntokens = "/{HEXADECIMAL[:20]}/{HEXADECIMAL[20:]}"')
