"""Runs the command line. Each SIGUSR2 prints the most CPU seconds that one iteration of the event loop has taken since
the last signal, with and without full garbage collections."""

import asyncio
import gc
import os
import signal
import time

from raftkit_cli.main import main


class Meter:
    def __init__(self):
        self.is_ticking = False
        self.is_asked = False
        self.longest = self.longest_without_gc = 0.0
        self.last = self.gc_seconds = 0.0
        gc.callbacks.append(self.on_gc)

    def on_gc(self, phase, info):
        if info["generation"] == 2:
            self.gc_seconds += time.thread_time() if phase == "stop" else -time.thread_time()

    def ask(self, *_):
        self.is_asked = True
        if not self.is_ticking:
            self.is_ticking, self.last = True, time.thread_time()
            asyncio.get_running_loop().call_soon_threadsafe(self.tick)

    def tick(self):
        now = time.thread_time()
        self.longest_without_gc = max(self.longest_without_gc, now - self.last - self.gc_seconds)
        self.longest, self.last, self.gc_seconds = max(self.longest, now - self.last), now, 0.0
        if self.is_asked:
            self.is_asked = False
            os.write(1, b"%f %f\n" % (self.longest, self.longest_without_gc))
            self.longest = self.longest_without_gc = 0.0
        asyncio.get_running_loop().call_later(0.002, self.tick)


if __name__ == "__main__":
    signal.signal(signal.SIGUSR2, Meter().ask)
    main()
