"""What ``NamedQueues`` promises (guides/timers.md), as rules for a history of one cluster. They need workloads of their
own, so ``rules/`` does not run them."""

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import combinations, permutations
from math import inf

from suites.client_simulation.history import Call
from suites.client_simulation.rules import Violation, at_least
from suites.client_simulation.rules.timers import LATE_SECONDS
from suites.client_simulation.workloads.queues import LONGEST_SECONDS


@dataclass
class Job:
    """The calls that have met one job."""

    puts: list[Call] = field(default_factory=list)
    """Those that have returned its id."""
    origin: Call | None = None
    """The put of its item, if a worker has seen that."""
    takes: list[Call] = field(default_factory=list)
    ends: list[Call] = field(default_factory=list)
    """Each ``ack`` and ``nack``."""

    @property
    def acks(self):
        return [each for each in self.ends if each.what == "finish" and each.result]

    def lifetimes(self):
        """The intervals in which it was certainly ready, delayed or taken."""
        ends = [each for each in self.ends if each.result]
        if self.origin is None or self.origin.is_fragile:
            return [(end.taken.returned, end.called) for end in ends]
        calls = self.puts + self.takes + ends
        return [(min(each.returned for each in calls), max(each.called for each in calls))]


def jobs_in(history):
    jobs, origins = defaultdict(Job), {put.item: put for put in history.of("enqueue")}
    for put in history.of("enqueue"):
        if put.ok:
            jobs[put.result].puts.append(put)
    for take in history.of("dequeue"):
        if take.result:
            jobs[take.result.id].takes.append(take)
            jobs[take.result.id].origin = origins[take.result.item]
    for end in history.of("finish", "fail"):
        jobs[end.taken.result.id].ends.append(end)
    return jobs


def first_attempts(history):
    """Pairs of a put and a take, between which the job was ready all the time."""
    for job in jobs_in(history).values():
        if (put := job.origin) and put.ok and not (put.delay or put.is_fragile):
            yield from ((put, take) for take in job.takes if take.result.attempt == 1)


def a_delivery_is_what_was_put(history):
    for job_id, job in jobs_in(history).items():
        for take in job.takes:
            put, got = job.origin, take.result
            is_same = (got.item, got.queue, got.key) == (put.item, put.queue, put.key) and put.result in (None, job_id)
            if not is_same or got.queue not in take.queues or put.is_not_applied:
                raise Violation("a worker has got another job than was put into its queues", put, take)
            if take.returned < put.called + at_least(put.delay):
                raise Violation("a delayed job was delivered early", put, take)
            yield "deliveries"


def a_job_has_one_worker_and_ends_once(history):
    for job in jobs_in(history).values():
        for ack in job.acks:
            later = [each for each in job.takes + job.puts if each.called > ack.returned]
            if later or len(job.acks) > 1:
                raise Violation("a job has outlived its acknowledgement", *job.acks, *later)
        for pair in combinations(job.takes, 2):
            if all(other.returned < _hidden_until(job, one) for one, other in permutations(pair)):
                raise Violation("a job has two workers", *pair)
            yield "further attempts"


def _hidden_until(job, take):
    return min([take.called + at_least(take.seconds), *(end.called for end in job.ends if end.taken is take)])


def a_key_has_one_job(history):
    known = [job for job in jobs_in(history).values() if job.origin and job.origin.key]
    for one, other in combinations(known, 2):
        if (one.origin.queue, one.origin.key) == (other.origin.queue, other.origin.key):
            if any(max(a[0], b[0]) < min(a[1], b[1]) for a in one.lifetimes() for b in other.lifetimes()):
                raise Violation("a key has two jobs", one.origin, other.origin)
            yield "successive jobs of a key"
    for peek in history.of("peek"):
        if peek.ok and sum(item.startswith("k ") for item in peek.result[0].values()) > 1:
            raise Violation("a key has two ready jobs", peek)
    yield from ("revived jobs" for call in history.of("revive") if call.result)


def jobs_are_delivered_in_order(history):
    for (put, take), (later_put, other_take) in permutations(first_attempts(history), 2):
        if put.queue == later_put.queue and put.priority >= later_put.priority and put.returned < later_put.called:
            if other_take.returned < take.called:
                raise Violation("a job has passed an earlier one", put, take, later_put, other_take)
            yield "ordered jobs"


def a_ready_job_reaches_a_waiting_worker(history):
    takes = history.of("dequeue")
    for put, first in first_attempts(history):
        for take in (each for each in takes if put.queue in each.queues and each.called <= first.called):
            if take.ok and take.result is None and put.returned < take.called and take.returned < first.called:
                raise Violation("a worker has missed a ready job", put, take)
    for put in history.of("enqueue"):
        if put.ok and not (put.key or put.delay):
            taken = min((each.returned for each in takes if each.result and each.result.id == put.result), default=inf)
            for take in (each for each in takes if put.queue in each.queues and each.returned > put.returned):
                # A take that has failed may have hidden the job meanwhile.
                deadline = history.after_calm(max(put.returned, take.called), LATE_SECONDS + LONGEST_SECONDS)
                if deadline < min(taken, take.returned, history.ended):
                    raise Violation("a worker has waited beside a ready job", put, take)
                yield from ["woken workers"] * (take.called < put.called and take.returned == taken)


def no_job_is_lost(history):
    left = {}
    for call in history.of("leftovers"):
        (ready, _), dead, counts = call.result
        if (counts.ready, counts.delayed, counts.taken, counts.dead) != (len(ready), 0, 0, len(dead)):
            raise Violation("the counts differ from the jobs", call)
        left |= dict.fromkeys([*ready, *(each.id for each in dead)], call.queue)
    for job_id, job in jobs_in(history).items():
        may_be_done = any(end.what == "finish" and not (end.ok or end.is_not_applied) for end in job.ends)
        queue = (job.origin or job.puts[0]).queue
        if left.get(job_id) not in ([None] if job.acks else [queue, None] if may_be_done else [queue]):
            raise Violation(f"the job {job_id} is in {left.get(job_id)!r} at the end", *job.puts, *job.takes, *job.ends)
        yield "jobs accounted for"


RULES = [
    a_delivery_is_what_was_put,
    a_job_has_one_worker_and_ends_once,
    a_key_has_one_job,
    jobs_are_delivered_in_order,
    a_ready_job_reaches_a_waiting_worker,
    no_job_is_lost,
]
