"""Security settings of a node: file names and rules. They contain no secrets, so they may be shown."""

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec


class Security(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of ``[security]``. Each transport uses what it needs; ``memory:`` uses none. A file is given
    as a ``Path`` or as text.

    - ``secret_file``: file with the cluster's secret, which stands for a CA, ``cert``, ``key`` and an admin token.
    - ``ca``: certificates (PEM, one or several) that sign peers. ``cert`` and ``key``: this node's own.
    - ``clients_cert`` and ``clients_key``: certificate for a separate client listener, for example from a public CA.
      Members cannot use it.
    - ``tokens``: file with hashes of client tokens and their roles (``raftkit token new`` writes it).
    - ``insecure``: allow other computers to connect without TLS and tokens.
    - ``allowed_hosts``: host names that clients may use for a node, besides its own and IP addresses.
    - ``peer_networks``: networks (``10.0.0.0/8``) that members' addresses must be in; empty: any but link-local.
    """

    secret_file: Path | None = None
    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    clients_cert: Path | None = None
    clients_key: Path | None = None
    tokens: Path | None = None
    insecure: bool = False
    allowed_hosts: tuple[str, ...] = ()
    peer_networks: tuple[str, ...] = ()

    if TYPE_CHECKING:

        def __init__(
            self,
            *,
            secret_file: Path | str | None = None,
            ca: Path | str | None = None,
            cert: Path | str | None = None,
            key: Path | str | None = None,
            clients_cert: Path | str | None = None,
            clients_key: Path | str | None = None,
            tokens: Path | str | None = None,
            insecure: bool = False,
            allowed_hosts: tuple[str, ...] = (),
            peer_networks: tuple[str, ...] = (),
        ) -> None: ...


__all__ = ["Security"]
