"""A network of its own for every node: namespaces, a bridge between them, and packets that are dropped on the way.

Everything is made inside the project's own namespaces (their names begin with ``rk``), the addresses too; the machine's
own network is not touched, and deleting a namespace also deletes its interfaces. Needs Linux, root, ``ip`` and ``nft``.
"""

import os
import shutil
import subprocess
import sys
from types import TracebackType

HUB = "hub"


def why_not(*, drops: bool = True) -> str | None:
    """Return a sentence that says why this machine cannot create the network, or None if it can.

    If ``drops`` is true, the machine must also be able to drop packets.
    """
    if sys.platform != "linux" or os.geteuid() != 0:
        return "network namespaces need Linux and root: run this suite as root"
    if shutil.which("ip") is None:
        return "the command ip is missing: apt-get install iproute2"
    if drops and shutil.which("nft") is None:
        return "the command nft is missing: apt-get install nftables"
    name = f"rk{os.getpid()}try"
    tried = subprocess.run(["ip", "netns", "add", name], capture_output=True, text=True, check=False)
    if tried.returncode != 0:
        return f"this machine makes no network namespaces: {tried.stderr.strip()}"
    try:
        if not drops:
            return None
        tried = subprocess.run(
            ["ip", "netns", "exec", name, "nft", "add", "table", "inet", "raftkit"],
            capture_output=True,
            text=True,
            check=False,
        )
        return None if tried.returncode == 0 else f"nft does not work in a namespace here: {tried.stderr.strip()}"
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=False)


class Namespaces:
    """One namespace per name and one for clients, all on one bridge. They exist only inside the ``with`` block."""

    def __init__(self, names: list[str], *, drops: bool = True) -> None:
        self.names = names
        self._drops = drops
        self._families: tuple[int, ...] = (4,)
        self._prefix = f"rk{os.getpid()}"
        self._addresses = {name: f"10.87.{os.getpid() % 250}.{number}" for number, name in enumerate(names, 1)}

    def address(self, name: str) -> str:
        return self._addresses[name]

    @property
    def hub(self) -> str:
        """The address of the clients, and of servers that are not Raft nodes."""
        return f"10.87.{os.getpid() % 250}.254"

    def move(self, name: str) -> None:
        """Give ``name`` another address."""
        former = self._addresses[name]
        start, _, number = former.rpartition(".")
        self._addresses[name] = f"{start}.{(int(number) + 100) % 250}"
        own = self._prefix + name
        _run("ip", "-n", own, "address", "del", f"{former}/24", "dev", "eth0")
        _run("ip", "-n", own, "address", "add", f"{self._addresses[name]}/24", "dev", "eth0")

    def addresses(self, name: str) -> list[str]:
        return [
            self.address(name) if each == 4 else f"fd00:87::{self.names.index(name) + 1}" for each in self._families
        ]

    def use_families(self, *families: int) -> str:
        """Leave only IPv4, only IPv6 or both. Returns a file of hosts in which ``n1`` is ``n1.corp.test``."""
        self._families = families
        hosts = "127.0.0.1 localhost\n"
        for number, name in enumerate([*self.names, HUB], 1):
            address, device = ["ip", "-n", self._prefix + name, "address"], "bridge0" if name == HUB else "eth0"
            if 6 in families:
                _run(*address, "add", f"fd00:87::{number}/64", "dev", device, "nodad")
                hosts += f"fd00:87::{number} {name}.corp.test\n"
            else:
                _run(*self.inside(name), "sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
            own = self.hub if name == HUB else self.address(name)
            if 4 in families:
                hosts += f"{own} {name}.corp.test\n"
            else:
                _run(*address, "del", f"{own}/24", "dev", device)
        return hosts

    def inside(self, name: str = HUB) -> list[str]:
        """The command prefix that runs a program in the namespace ``name``."""
        return ["ip", "netns", "exec", self._prefix + name]

    def __enter__(self) -> Namespaces:
        try:
            self._make()
        except BaseException:
            self._delete()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._delete()

    def _make(self) -> None:
        hub = self._prefix + HUB
        _run("ip", "netns", "add", hub)
        _run("ip", "-n", hub, "link", "set", "lo", "up")
        _run("ip", "-n", hub, "link", "add", "bridge0", "type", "bridge")
        _run("ip", "-n", hub, "address", "add", f"{self.hub}/24", "dev", "bridge0")
        _run("ip", "-n", hub, "link", "set", "bridge0", "up")
        for name in self.names:
            own = self._prefix + name
            _run("ip", "netns", "add", own)
            _run("ip", "-n", own, "link", "set", "lo", "up")
            _run("ip", "-n", hub, "link", "add", f"to-{name}", "type", "veth", "peer", "name", "eth0", "netns", own)
            _run("ip", "-n", hub, "link", "set", f"to-{name}", "master", "bridge0", "up")
            _run("ip", "-n", own, "address", "add", f"{self.address(name)}/24", "dev", "eth0")
            _run("ip", "-n", own, "link", "set", "eth0", "up")
            if self._drops:
                self._nft(name, "add table inet raftkit")
                self._nft(name, "add chain inet raftkit in { type filter hook input priority 0; policy accept; }")

    def _delete(self) -> None:
        for name in [*self.names, HUB]:
            subprocess.run(["ip", "netns", "delete", self._prefix + name], stderr=subprocess.DEVNULL, check=False)

    def _nft(self, name: str, rule: str) -> None:
        _run(*self.inside(name), "nft", rule)

    # --- breaking it ------------------------------------------------------------------------------------------------

    def drop(self, source: str, target: str) -> None:
        """Drop all packets from ``source`` to ``target``. Packets in the other direction still pass, but TCP stalls in
        both directions."""
        self._nft(target, f"add rule inet raftkit in ip saddr {self.address(source)} drop")

    def isolate(self, name: str) -> None:
        """Cut ``name`` off from the other nodes. Clients still reach it."""
        for other in self.names:
            if other != name:
                self.drop(name, other)
                self.drop(other, name)

    def lose(self, name: str, percent: int) -> None:
        """Drop ``percent`` of the packets from other nodes to ``name``."""
        for other in self.names:
            if other != name:
                self._nft(
                    name,
                    f"add rule inet raftkit in ip saddr {self.address(other)} numgen random mod 100 < {percent} drop",
                )

    def swallow_large(self, name: str) -> None:
        """Packets above 300 bytes vanish on their way to ``name``: a black hole for large messages."""
        for other in self.names:
            if other != name:
                self._nft(name, f"add rule inet raftkit in ip saddr {self.address(other)} meta length > 300 drop")

    def prepare_for_wrong_mtu(self) -> None:
        """Let the nodes send single packets, which a bridge checks against its MTU, and the clients only small ones."""
        subnet = f"{self.hub.rpartition('.')[0]}.0/24"
        _run("ip", "-n", self._prefix + HUB, "route", "replace", subnet, "dev", "bridge0", "mtu", "1200")
        for name in self.names:
            _run("ip", "-n", self._prefix + name, "link", "set", "eth0", "gso_max_segs", "1")

    def lower_mtu(self, name: str) -> None:
        """The bridge drops the full-sized packets of ``name`` without a word."""
        _run("ip", "-n", self._prefix + HUB, "link", "set", f"to-{name}", "mtu", "1400")

    def silence_name_server(self, name: str) -> None:
        """Queries to the name server at the loopback address of ``name`` get no response."""
        self._nft(name, "add rule inet raftkit in udp dport 53 drop")

    def heal(self) -> None:
        for name in self.names:
            self._nft(name, "flush chain inet raftkit in")


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()}")
