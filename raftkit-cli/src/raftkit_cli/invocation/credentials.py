"""Chooses the secret, the token and the CA of a command.

A flag comes first, then a context or file that a flag names, then a variable, then the current context. A secret stands
for a token and a CA, so it displaces those that come after it. A CA that comes before it displaces it in turn, because
the secret's token must not reach the nodes of another CA.
"""

import os
from pathlib import Path
from typing import NamedTuple

from raftkit_cli.invocation.endpoints import Target
from raftkit_cli.invocation.options import Invocation, SecretSource
from raftkit_core.util.cluster_secrets import check_secrets, read_secrets, split_secrets


class Credentials(NamedTuple):
    secret: SecretSource | None
    token_file: Path | None
    token_source: str
    """The option, variable, context or file that has named ``token_file``."""
    ca: Path | None


def credentials_of(invocation: Invocation, target: Target) -> Credentials:
    source = invocation.token_source
    token = invocation.token_file, source or ""
    saved_token = target.token_file, target.token_source
    flag_token = token if source == "--token-file" else (None, "")
    flag_ca = invocation.ca_file if invocation.is_ca_flag else None
    is_named = invocation.names_cluster and any((target.secret_file, target.token_file, target.ca))
    secret = invocation.secret
    if secret is not None and not target.is_local:
        if secret.path is not None:
            return Credentials(secret, *flag_token, flag_ca)
        if not is_named and invocation.ca_file is None:
            return Credentials(secret, *token, None)
    if target.secret_file is not None and flag_ca is None and (is_named or invocation.ca_file is None):
        given = flag_token if is_named else token
        saved = SecretSource(f"secret_file of {target.token_source}", target.secret_file)
        return Credentials(saved, *(saved_token if given[0] is None else given), target.ca)
    if source is None or (source != "--token-file" and invocation.names_cluster and target.token_file is not None):
        token = saved_token
    return Credentials(None, *token, invocation.ca_file or target.ca)


def secrets_of(invocation: Invocation, source: SecretSource) -> tuple[str, ...]:
    """Read the secrets, once for each command, because the file may be a pipe. Raises: ConfigError."""
    if source not in invocation.secrets:
        if source.path is None:
            secrets = split_secrets(os.environ[source.name]) or ()
            check_secrets(secrets, source.name)
        else:
            secrets = read_secrets(source.path, source.name)
        invocation.secrets[source] = secrets
    return invocation.secrets[source]
