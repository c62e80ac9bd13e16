"""Runs the command line. Each SIGUSR2 prints the most CPU seconds that one iteration of the event loop has taken since
the last signal."""

import asyncio
import os
import signal
import time

from raftkit_cli.main import main


class Meter:
    def __init__(self):
        self.is_ticking = False
        self.is_asked = False
        self.longest = 0.0
        self.last = 0.0

    def ask(self, *_):
        self.is_asked = True
        if not self.is_ticking:
            self.is_ticking, self.last = True, time.thread_time()
            asyncio.get_running_loop().call_soon_threadsafe(self.tick)

    def tick(self):
        now = time.thread_time()
        self.longest, self.last = max(self.longest, now - self.last), now
        if self.is_asked:
            self.is_asked = False
            os.write(1, b"%f\n" % self.longest)
            self.longest = 0.0
        asyncio.get_running_loop().call_later(0.002, self.tick)


if __name__ == "__main__":
    signal.signal(signal.SIGUSR2, Meter().ask)
    main()
