"""TLS from a cluster's secrets, for every transport. The first secret signs, and all are trusted.

Between holders of a secret, host names are not checked: its CA signs only this cluster's nodes, and every holder could
issue any name. Peers still check the node's id.
"""

import ssl
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta

from raftkit_core.admin.issuer import NODE_DAYS, key_text, new_key
from raftkit_core.admin.secret_keys import ca_certificates, keys_of
from raftkit_core.errors import ConfigError
from raftkit_core.types.ids import NodeId, is_node_id
from raftkit_core.util.pem import load_pair

CLOCK_SLACK = timedelta(days=1)


def new_context(*, is_server: bool = False) -> ssl.SSLContext:
    """A context without certificates. That of a client checks the server's certificate and host name."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Disable session tickets: a resumed session would skip the check of a certificate whose CA has been removed.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_COMPRESSION
    if is_server:
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.num_tickets = 0
    return context


def trusting(secrets: Sequence[str], *, is_server: bool = False) -> ssl.SSLContext:
    """Return a context that trusts only the CAs of ``secrets``. Raises: ConfigError."""
    context = new_context(is_server=is_server)
    context.load_verify_locations(cadata=ca_certificates(secrets))
    context.check_hostname = False
    return context


class NodeCertificate:
    """A certificate that a node issues for itself, with a random key. Raises: ConfigError."""

    def __init__(self, secrets: Sequence[str], node_id: NodeId, hosts: Iterable[str] = ()) -> None:
        if not is_node_id(node_id):
            raise ConfigError(f"{node_id!r} is not a node id", hint="use 1 to 63 of [A-Za-z0-9._-]")
        start = datetime.now(UTC).replace(microsecond=0) - CLOCK_SLACK
        end = start + timedelta(days=NODE_DAYS)
        key = new_key()
        self._pair = keys_of(secrets[0]).issuer.certify(node_id, key, hosts, (start, end)) + key_text(key)
        self.start, self.end = start.timestamp(), end.timestamp()

    @property
    def is_due(self) -> bool:
        """Whether to issue another: after half of the lifetime, or if the clock was set back before it."""
        return not self.start <= datetime.now(UTC).timestamp() < (self.start + self.end) / 2

    def load_into(self, context: ssl.SSLContext) -> None:
        """Raises: ConfigError."""
        try:
            load_pair(context, self._pair)
        except OSError as error:
            raise ConfigError(f"the node's certificate cannot be loaded: {error.strerror or error}") from None
