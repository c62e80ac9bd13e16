"""A pool of worker processes, each of which runs one simulation (a job) at a time.

Jobs and responses are lines of JSON on pipes. A worker ends when the pool or its own input is closed.
"""

import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import TracebackType

import msgspec

from raftkit_cli.invocation.failures import CliError
from selftest.report import SeedReport, Violation
from selftest.worker import Done, Job

JOB_SECONDS = 90.0
"""Real seconds after which a simulation counts as hung: its worker is killed, and a violation is reported."""


class Worker:
    """A process, and a thread that reads its responses."""

    def __init__(self, results: queue.Queue[tuple[Worker, bytes]], hash_seed: int) -> None:
        environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
        self._process = subprocess.Popen(
            [sys.executable, "-m", "selftest.worker"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=Path(__file__).parents[2],
            env=environment,
            start_new_session=True,  # only the parent gets Ctrl-C, and ends the workers
        )
        self.job: Job | None = None
        self.since = 0.0
        self._errors = b""
        self._threads = [
            threading.Thread(target=self._read, args=(results,), daemon=True),
            threading.Thread(target=self._read_errors, daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def _read(self, results: queue.Queue[tuple[Worker, bytes]]) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            results.put((self, line))
        results.put((self, b""))

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        for line in self._process.stderr:
            self._errors = (self._errors + line)[-4000:]

    def give(self, job: Job) -> None:
        assert self._process.stdin is not None
        self.job, self.since = job, time.monotonic()
        self._process.stdin.write(msgspec.json.encode(job) + b"\n")
        self._process.stdin.flush()

    def end(self) -> str:
        """End the process. Returns the last line of its standard error."""
        self._process.kill()
        self._process.wait()
        for thread in self._threads:
            thread.join(1.0)
        for stream in (self._process.stdin, self._process.stdout, self._process.stderr):
            if stream is not None:
                with suppress(OSError):  # unwritten data does not matter
                    stream.close()
        lines = self._errors.decode("utf-8", "replace").strip().splitlines()
        return lines[-1] if lines else "no message"


class WorkerPool:
    """Runs simulation jobs on ``size`` processes. Each process has its own ``PYTHONHASHSEED``, counting up from
    ``hash_seed``."""

    def __init__(self, size: int, *, hash_seed: int = 1) -> None:
        self._results: queue.Queue[tuple[Worker, bytes]] = queue.Queue()
        self._size = size
        self._hash_seed = hash_seed
        self._workers: list[Worker] = []

    def __enter__(self) -> WorkerPool:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for worker in self._workers:
            worker.end()
        self._workers.clear()

    def _start(self) -> Worker:
        worker = Worker(self._results, self._hash_seed)
        self._hash_seed += 1
        self._workers.append(worker)
        return worker

    def run(self, jobs: Iterable[Job]) -> Iterator[Done]:
        """Yield the responses in the order in which they arrive. Takes a job from ``jobs`` only when a worker is
        free."""
        waiting = iter(jobs)
        idle = [worker for worker in self._workers if worker.job is None]
        busy = 0
        while True:
            while idle or len(self._workers) < self._size:
                job = next(waiting, None)
                if job is None:
                    break
                worker = idle.pop() if idle else self._start()
                worker.give(job)
                busy += 1
            if not busy:
                return
            found = self._next()
            if found is None:
                continue
            worker, line = found
            job = worker.job
            if job is None:
                continue  # the worker ended while it was idle, so no job is lost
            busy -= 1
            worker.job = None
            if line:
                idle.append(worker)
                yield msgspec.json.decode(line, type=Done)
            else:
                self._workers.remove(worker)
                yield self._lost(worker, job)

    def _next(self) -> tuple[Worker, bytes] | None:
        """Wait up to 1 s for a worker's next response line, which is empty if the worker has ended. If none arrives,
        kill the workers that have exceeded their time limit, and return None."""
        try:
            return self._results.get(timeout=1.0)
        except queue.Empty:
            now = time.monotonic()
            for worker in self._workers:
                if worker.job is not None and now - worker.since > JOB_SECONDS + worker.job.shrink_s:
                    worker.end()
            return None

    def _lost(self, worker: Worker, job: Job) -> Done:
        """Handle a job whose worker has ended without a response. Returns a violation if the job took too long. Raises:
        CliError if the worker crashed before that."""
        took = time.monotonic() - worker.since
        complaint = worker.end()
        if took < JOB_SECONDS:
            raise CliError(
                "UNEXPECTED",
                f"the process that ran seed {job.seed} of the {job.ring} ring ended: {complaint}",
                hint=f"run it again: {job.command or job.seed}",
            )
        violation = Violation("V10", f"V10: seed {job.seed} took longer than {JOB_SECONDS:g} s of real time")
        report = SeedReport(job.ring, job.seed, job.profile, violation, "", {}, 0.0, 0, 0)
        return Done(job.id, report)
