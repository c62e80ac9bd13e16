"""Options of a ``redis://`` URL, checked before connecting."""

import os
import re
import ssl
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal
from urllib.parse import quote

import msgspec

from raftkit_core.errors import BadAdapterUrl, StorageError
from raftkit_core.plugins import AdapterUrl
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.util.pem import load_own, read_certificates
from raftkit_core.util.text_files import read_text
from raftkit_core.util.token_secrets import refuse_secret_as_path

Durability = Literal["strict", "relaxed"]
WitnessMode = Literal["async", "sync"]

_PREFIX = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/@-]{0,199}\Z")


class UrlOptions(msgspec.Struct, frozen=True):
    """The options after the ``?``.

    - ``prefix``: start of every key; by default ``raftkit:CLUSTER/GROUP/NODE``. A log and a ``redis-kv`` may share one.
    - ``db``: the database number, in place of the one in the path. With a Unix socket, the path names that.
    - ``durability``: ``strict`` refuses a server that may lose a confirmed write; ``relaxed`` accepts it, reports that
      in ``info()``, and still refuses replicas, Sentinel, Cluster and eviction.
    - ``takeover``: open the store although the process that has it open may still run. That process can then no
      longer write. A command that only inspects reads the store without taking it over.
    - ``witness``: whether the local file that detects lost Redis writes is synced with every write (``sync``) or
      shortly after it (``async``); see ``high_water_mark``.
    - ``timeout_ms``: how long to wait for a response. It is also the wait for a server that refuses connections,
      from its first refusal.
    - ``loading_timeout_ms``: how much longer to wait for a server that loads its data or is silent. It is also the wait
      for the first append-only file.
    - ``password_env``, ``password_file``: source of the password, so that it is in no URL and no process list.
    - ``ca``, ``cert``, ``key``: files for ``rediss://``. The server's certificate is always checked.
    """

    prefix: str = ""
    durability: Durability = "strict"
    takeover: bool = False
    witness: WitnessMode = "async"
    timeout_ms: int = 5_000
    loading_timeout_ms: int = 30_000
    password_env: str = ""
    password_file: str = ""
    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    db: str | None = None


@dataclass(frozen=True, slots=True)
class RedisOptions:
    """Address and settings of the store. ``repr`` does not show the password."""

    host: str
    port: int
    database: int
    prefix: str
    group: str
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    password_env: str = ""
    password_file: str = ""
    tls: bool = False
    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    durability: Durability = "strict"
    takeover: bool = False
    witness: WitnessMode = "async"
    timeout_s: float = 5.0
    loading_timeout_s: float = 30.0
    socket_path: str = ""

    @classmethod
    def from_url(cls, url: AdapterUrl, context: AdapterContext) -> RedisOptions:
        """Parse ``url``. Raises: BadAdapterUrl, UnknownOption."""
        given = url.options_as(UrlOptions)
        for name in ("ca", "cert", "key", "password_file"):
            refuse_secret_as_path(getattr(given, name) or "", f"the option {name}")
        database = url.path.removeprefix("/") or "0"
        if "@" in database:  # the rest of a password
            raise BadAdapterUrl(f"{url} has no database number", hint="in a password, write %2F for /")
        is_socket = url.host is None and url.port is None and url.path.startswith("/") and not database.isdecimal()
        if is_socket or url.path in ("", "/"):
            database = "0" if given.db is None else given.db
        elif given.db not in (None, database):
            raise BadAdapterUrl(f"{url} names two databases", hint="keep either the number in the path, or db")
        if not re.fullmatch(r"[0-9]{1,5}", database):
            raise BadAdapterUrl(
                f"{url}: {database!r} is not a database number", hint="write redis://HOST:PORT/0?prefix=NAME"
            )
        prefix = given.prefix or f"raftkit:{context.cluster}/{context.group}/{context.node_id}"
        if not _PREFIX.match(prefix):
            # Braces in the prefix would put the keys into different Redis Cluster hash slots.
            raise BadAdapterUrl(
                f"{url}: {prefix!r} cannot start a key",
                hint="use up to 200 letters, digits or . _ : / @ - for prefix, first a letter or digit",
            )
        if sum(map(bool, (url.password, given.password_env, given.password_file))) > 1:
            raise BadAdapterUrl(
                f"{url} has more than one password", hint="keep one of: the URL's, password_env, password_file"
            )
        tls = url.scheme.startswith("rediss")
        if is_socket and (tls or os.name == "nt"):
            raise BadAdapterUrl(f"{url}: a Unix socket works neither with TLS nor on Windows", hint="name HOST:PORT")
        if not tls and (given.ca or given.cert or given.key):
            raise BadAdapterUrl(f"{url}: ca, cert and key need TLS", hint="write rediss:// instead of redis://")
        for name, value in (("timeout_ms", given.timeout_ms), ("loading_timeout_ms", given.loading_timeout_ms)):
            if value < 1:
                raise BadAdapterUrl(f"{url}: {name} must be at least 1 ms", hint=f"for example {name}=5s")
        return cls(
            host=url.host or "127.0.0.1",
            port=url.port or 6379,
            database=int(database),
            prefix=prefix,
            group=context.group,
            username=url.username or None,
            password=url.password or None,
            password_env=given.password_env,
            password_file=given.password_file and os.path.abspath(given.password_file),
            tls=tls,
            ca=given.ca and os.path.abspath(given.ca),
            cert=given.cert and os.path.abspath(given.cert),
            key=given.key and os.path.abspath(given.key),
            durability=given.durability,
            takeover=given.takeover,
            witness=given.witness,
            timeout_s=given.timeout_ms / 1000,
            loading_timeout_s=given.loading_timeout_ms / 1000,
            socket_path=url.path if is_socket else "",
        )

    @property
    def server(self) -> str:
        """The server's URL for messages, without user name and password."""
        if self.socket_path:
            return f"redis://{quote(self.socket_path)}"
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'rediss' if self.tls else 'redis'}://{host}:{self.port}"

    @property
    def location(self) -> str:
        """The store's URL for messages, without user name, password and options."""
        if self.socket_path:
            return f"{self.server}?db={self.database}&prefix={self.prefix}"
        return f"{self.server}/{self.database}?prefix={self.prefix}"

    @property
    def meta_key(self) -> str:
        """The Redis key of the hash with the log's metadata. The braces keep it in the same Redis Cluster hash slot as
        the list of entries."""
        return f"{{{self.prefix}}}:meta"

    @property
    def log_key(self) -> str:
        return f"{{{self.prefix}}}:log"

    def read_password(self) -> str | None:
        """The password. Read again for every connection, so that it can be changed at run time.

        Raises: StorageError if the variable is not set or the file cannot be read. It quotes neither name, which may be
        the password itself.
        """
        if self.password_env:
            value = os.environ.get(self.password_env)
            if value is None:
                raise StorageError(
                    "the environment variable that password_env names is not set",
                    verb="open",
                    hint="write the name of a variable that is set, not its value; or remove password_env from the URL",
                )
            return value or None
        if self.password_file:
            try:
                return read_text(Path(self.password_file)).strip() or None
            except (OSError, ValueError) as error:
                reason = getattr(error, "strerror", None) or error
                raise StorageError(
                    f"the file that password_file names cannot be read: {reason}",
                    verb="open",
                    hint="write the path of a file that only the node can read, not the password",
                ) from None
        return self.password

    def tls_context(self) -> ssl.SSLContext:
        """A context that trusts only the CAs in the file ``ca``, or the system's if there is none. The files are read
        again for every connection. Raises: as :meth:`read_certificates`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # ``ca`` may be an intermediate one
        if (certificates := self.read_certificates()) is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(cadata=certificates)
        if self.cert:
            try:
                load_own(context, Path(self.cert), Path(self.key) if self.key else None)
            except ValueError as error:  # it was replaced a moment ago
                raise ConnectionError(f"the certificates in {self.cert} cannot be used: {error}") from None
        return context

    def read_certificates(self) -> str | None:
        """Return the certificates in the file ``ca``, or None to use those that the system trusts. The file is read
        again for every connection.

        Raises: ConnectionError if ``ca``, ``cert`` or ``key`` is unusable, perhaps because it is being replaced now.
        """
        try:
            if self.cert:
                own = Path(self.cert)
                load_own(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), own, Path(self.key) if self.key else None)
            return read_certificates(Path(self.ca)) if self.ca else None
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            raise ConnectionError(f"the certificates in {self.ca or self.cert} cannot be used: {reason}") from None
