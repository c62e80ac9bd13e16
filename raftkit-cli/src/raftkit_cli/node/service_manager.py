"""Notifies systemd, as sd_notify(3) does, when a node is ready, what it does, and when it stops."""

import os
import socket
import sys

SEND_SECONDS = 1.0
"""Timeout in seconds for sending a notification, in case systemd does not read from its socket."""


class ServiceManager:
    """Sends notifications to ``address``, the value of ``NOTIFY_SOCKET``. Does nothing if ``address`` is None."""

    def __init__(self, address: str | None) -> None:
        self._address = address if address and address[0] in "/@" else None
        self._status = ""

    @classmethod
    def from_environment(cls) -> ServiceManager:
        return cls(os.environ.get("NOTIFY_SOCKET"))

    def ready(self) -> None:
        """The node is ready: services that wait for it may start."""
        self._send("READY=1")

    def stopping(self) -> None:
        self._send("STOPPING=1")

    def status(self, text: str) -> None:
        """Set the line that ``systemctl status`` shows. Sent only if it has changed."""
        if text != self._status:
            self._status = text
            self._send("STATUS=" + text.replace("\n", " "))

    def _send(self, assignment: str) -> None:
        if sys.platform == "win32" or self._address is None:
            return
        address = "\0" + self._address[1:] if self._address[0] == "@" else self._address  # an abstract socket
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.settimeout(SEND_SECONDS)
                sender.sendto(assignment.encode(), address)
        except OSError:
            return  # systemd does not listen: go on without it
