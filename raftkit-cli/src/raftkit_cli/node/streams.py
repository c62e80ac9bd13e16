"""Standard output and standard error of ``node run``, which must not block the node if nobody reads them.

A thread does the writing. It covers everything that the process prints, including output from a state machine or a
plugin.
"""

import atexit
import io
import logging
import os
import select
import sys
import threading
import time
from collections import deque
from typing import Any

log = logging.getLogger("raftkit.node")

BUFFER_BYTES = 1024 * 1024
"""Capacity of each stream's buffer. Lines that do not fit are dropped."""
WRITER_WAIT_SECONDS = 0.05
"""Time in each second that writers may spend waiting until their lines are written. While the reader keeps up, a line
is therefore out before the node goes on, and a crash does not lose it."""
EXIT_SECONDS = 2.0
"""Time that the exiting process waits for the reader of each stream."""


class DroppingWriter(io.BufferedIOBase):
    """Writes to a file descriptor through a bounded buffer. ``dropped`` counts the lines that did not fit or could not
    be written; it is logged when the descriptor takes data again."""

    def __init__(self, descriptor: int, name: str) -> None:
        self.name = name
        self.dropped = 0
        self._descriptor = descriptor
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._chunks: deque[bytes] = deque()
        """The unwritten data. The first chunk is being written."""
        self._size = 0
        self._second = 0
        self._waited = 0.0
        threading.Thread(target=self._run, name=f"raftkit {name}", daemon=True).start()

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: Any, /) -> int:
        chunk = bytes(data)
        if os.getpid() != self._pid:  # a forked child does not have the thread
            self._write_all(chunk)
            return len(chunk)
        with self._changed:
            is_idle = not self._chunks
            if not is_idle and self._size + len(chunk) > BUFFER_BYTES:
                self.dropped += chunk.count(b"\n")
            elif chunk:
                self._chunks.append(chunk)
                self._size += len(chunk)
                self._changed.notify_all()
                if is_idle:
                    self._wait_briefly()
        return len(chunk)

    def _wait_briefly(self) -> None:
        began = time.monotonic()
        if int(began) != self._second:
            self._second = int(began)
            self._waited = 0.0
        self.drain(WRITER_WAIT_SECONDS - self._waited)
        self._waited += time.monotonic() - began

    def drain(self, seconds: float) -> None:
        """Wait at most ``seconds`` until the buffer is empty."""
        with self._changed:
            self._changed.wait_for(lambda: not self._chunks, seconds)

    def _run(self) -> None:
        reported = 0
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._chunks)
                chunk = self._chunks[0]
            is_written = self._write_all(chunk)
            if is_written and len(self._chunks) == 1 and (lost := self.dropped - reported):
                reported += lost
                log.warning("dropped %d lines of %s, because it was not read or could not be written", lost, self.name)
            with self._changed:
                self.dropped += 0 if is_written else chunk.count(b"\n")
                self._size -= len(self._chunks.popleft())
                self._changed.notify_all()

    def _write_all(self, chunk: bytes) -> bool:
        """Return False after an error, such as a full disk or a closed pipe."""
        while chunk:
            try:
                chunk = chunk[os.write(self._descriptor, chunk) :]
            except BlockingIOError:  # another user of the descriptor has made it non-blocking
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True


def unblock_streams() -> list[DroppingWriter]:
    """Put a :class:`DroppingWriter` behind ``sys.stdout`` and ``sys.stderr``, and return these writers. They stay until
    the process ends, so that its last error cannot block it either. A stream that the caller has replaced is kept."""
    writers = []
    for name in ("stderr", "stdout"):
        stream = getattr(sys, name)
        if stream is not None and stream is getattr(sys, f"__{name}__"):
            writer: Any = DroppingWriter(stream.fileno(), name)
            setattr(sys, name, io.TextIOWrapper(writer, stream.encoding, stream.errors, line_buffering=True))
            atexit.register(writer.drain, EXIT_SECONDS)
            writers.append(writer)
    return writers
