"""Ports for ``raftkit local up --base-port``, from those that the test kit keeps for this process."""

from raftkit_core.testing.ports import free_ports


def base_port(count):
    """Return the first of ``count`` neighbouring free ports."""
    for _ in range(100):
        ports = free_ports(count)
        if ports == list(range(ports[0], ports[0] + count)):
            return ports[0]
    raise OSError(f"no {count} neighbouring free ports")
