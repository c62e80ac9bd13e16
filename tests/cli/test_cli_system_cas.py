"""A command reads the system's CAs only if it needs them, and leaves its environment as it was."""

import json
import os
import subprocess
import sys

import pytest

from raftkit_core.testing.ports import free_ports
from raftkit_http.client.credentials import Credentials

pytestmark = pytest.mark.slow

PROGRAM = """
import json, os, ssl, sys
import raftkit_cli.main as main

def record(context):
    files.append(os.environ.get("SSL_CERT_FILE"))

files = []
ssl.SSLContext.set_default_verify_paths = record
main._has_other_plugins = lambda: {has_plugins}
try:
    main.main()
finally:
    json.dump([files, os.environ.get("SSL_CERT_FILE")], sys.stdout)
"""


@pytest.mark.parametrize("given", [None, "company.pem"])
@pytest.mark.parametrize(
    ("scheme", "has_plugins", "reads_them"), [("http", False, False), ("https", False, True), ("http", True, True)]
)
@pytest.mark.thorough
def test_the_cas_are_read_only_for_tls_or_beside_a_plugin(scheme, has_plugins, reads_them, given, tmp_path):
    environment = {name: value for name, value in os.environ.items() if name != "SSL_CERT_FILE"}
    environment |= {"RAFTKIT_CONFIG_DIR": str(tmp_path)} | ({"SSL_CERT_FILE": given} if given else {})
    words = ["kv", "get", "key", "--timeout", "100ms", "-e", f"{scheme}://127.0.0.1:{free_ports(1)[0]}"]
    program = PROGRAM.format(has_plugins=has_plugins)
    done = subprocess.run([sys.executable, "-c", program, *words], env=environment, capture_output=True, timeout=60)
    files, afterwards = json.loads(done.stdout)
    assert (given in files, afterwards) == (reads_them, given)


def test_a_client_of_plain_addresses_makes_its_own_context_for_a_member_with_tls():
    credentials = Credentials()
    assert credentials.tls_for("http://127.0.0.1:7401") is None
    context = credentials.tls_for("https://127.0.0.1:7402")
    assert context.check_hostname
    assert credentials.tls_for("https://127.0.0.1:7403") is context
