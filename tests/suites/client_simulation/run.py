"""Runs the plan of one seed, and judges its history."""

import asyncio
import gc
import logging
import re
import traceback
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from random import Random
from unittest.mock import patch

from simulated_machine import simulated_machine

from raftkit_core.requests.batch_outcomes import BatchOutcomes
from raftkit_core.testing.virtual_time import OWNER, VirtualDeadlock
from raftkit_http import Client
from raftkit_http.client import channels
from suites.client_simulation import operations
from suites.client_simulation.cluster import spawn
from suites.client_simulation.etcd_client import EtcdClient
from suites.client_simulation.history import History
from suites.client_simulation.rules import Violation, all_rules
from suites.client_simulation.rules.availability import SETTLING_SECONDS
from suites.client_simulation.segment_disk import segment_folder
from suites.client_simulation.workloads.bursts import bursts
from suites.client_simulation.workloads.ledger import audit
from suites.client_simulation.workloads.watches import watch_an_area, watch_several_areas
from suites.client_simulation.world import User, World

PROVOKED = re.compile("MAX_TIMER_BYTES|MAX_DELAY_MS")
"""``workloads/limits.py`` exceeds these limits, and a node logs that with a traceback."""
RUN_SECONDS_MAX = 3600


@dataclass
class Report:
    seed: int
    plan: str
    violations: dict[str, str]
    covered: Counter

    def __str__(self):
        lines = [f"  violates {name}: {text}" for name, text in self.violations.items()]
        return "\n".join([f"seed {self.seed} ({self.plan})", *lines])


def run(plan, *, is_verbose=False, on_channels=False):
    """With ``is_verbose``, print the nodes' logs, the faults and every call."""
    history = play(plan, is_verbose=is_verbose, on_channels=on_channels)
    if is_verbose:
        print(*history.faults, *history.calls, sep="\n")
    violations, covered = judge(history)
    if not violations and (missing := plan.coverage - covered):
        violations["run_covers_enough"] = f"the run lacks {dict(missing)}"
    covered.update(f"scene: {scene.__name__}" for scene in plan.scenes)
    return Report(plan.seed, str(plan), violations, covered)


def play(plan, *, is_verbose=False, on_channels=False):
    """With ``on_channels``, no watch has a request of its own, and one more user has several at once."""
    history = History()
    if on_channels and watch_an_area in plan.workloads:
        plan.workloads = [*plan.workloads, watch_several_areas]
    with (
        patch.object(channels, "OWN_REQUESTS", 0 if on_channels else channels.OWN_REQUESTS),
        counting_batches(history.batches),
        logging_to(history.failures, is_verbose),
        segment_folder() as folder,
        suppress(VirtualDeadlock),
        simulated_machine(plan.seed) as runner,
    ):
        loop = runner.get_loop()
        loop.ends_at = RUN_SECONDS_MAX
        try:
            runner.run(_play(World(plan, loop, history, folder)))
        except Exception:
            history.failures.append(traceback.format_exc())
        history.ended = min(history.ended, loop.time())
        loop.ends_at = loop.time() + 60  # for the tasks that a failed run has left
    return history


def judge(history):
    """Return the first violation of each rule by the rule's name, and how much the rules have judged."""
    violations, covered = {}, Counter(calls=len(history.calls), seconds=round(history.ended))
    covered["forgotten connections"] = history.forgotten_connections
    covered["forwarded batches"], covered["writes in batches"] = len(history.batches), sum(history.batches)
    for rule in all_rules():
        try:
            covered.update(rule(history))
        except Violation as violation:
            violations[rule.__name__] = str(violation)
    return violations, covered


async def _play(world):
    plan = world.plan
    OWNER.set("operator")
    async with Client([host.url for host in world.cluster.hosts]) as client:
        world.operator = User(world, "operator")
        world.operator.client = client
        async with world.fault("founding"):
            await operations.found(world)
        world.set_busy(True)
        users = [_start_user(world, "user", workload) for workload in plan.workloads]
        users += [_start_user(world, "etcd", workload) for workload in plan.gateway_workloads]
        tasks = [asyncio.create_task(_play_scenes(world)), asyncio.create_task(world.balancer.check_nodes()), *users]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        for task in done:
            task.result()
    for host in world.cluster.running:
        await host.stop()
    await asyncio.gather(*world.cluster.burials)
    await asyncio.sleep(1)


async def _play_scenes(world):
    await asyncio.sleep(4)  # by then users have ids that a later cluster must refuse
    for scene in world.plan.scenes:
        await world.sleep(*world.random.choice(world.plan.pauses))
        await scene(world)
    if "calls without a fault" in world.plan.coverage and not _has_had_calm_reads(world.history):
        await asyncio.sleep(SETTLING_SECONDS + 3)
    await world.plan.ending(world)
    assert (call := await audit(world.operator, "ledger/")).ok, f"the last audit has failed: {call}"
    world.history.ended = world.now()
    world.history.forgotten_connections = world.balancer.forgotten


def _has_had_calm_reads(history):
    reads = (call for call in history.of("get", "audit", "length", "rings") if call.user in history.options)
    return any(not history.faults_between(call.called - SETTLING_SECONDS, call.returned) for call in reads if call.ok)


def _start_user(world, kind, workload):
    user = User(world, f"{kind}{len(world.users) + 1}")
    world.users.append(user)
    random, urls = user.random, [host.url for host in world.cluster.hosts]
    random.shuffle(urls)
    timeout = random.choice([2, 5, 5, 10])
    options = {"timeout": timeout, "discover": random.random() < 0.7, "lock_ttl": random.choice([4, 15, 15])}
    if kind != "etcd":
        is_balanced = Random(f"{world.plan.seed}/{user.name}/route").random() < world.plan.balanced_share
        if is_balanced or workload is bursts:
            urls, options["discover"] = [world.balancer.url], False
            world.history.balanced.add(user.name)
        options["retry_writes"] = Random(f"{world.plan.seed}/{user.name}/retry").random() < world.plan.retrying_share
        world.history.options[user.name] = options

    async def work():
        async with EtcdClient(urls, timeout) if kind == "etcd" else Client(urls, **options) as user.client:
            await workload(user)

    return spawn(user.name, work())


def counting_batches(sizes):
    write_batch = BatchOutcomes.write_batch

    def counted(self, operation, timeout):
        sizes.append(len(operation.writes))
        return write_batch(self, operation, timeout)

    return patch.object(BatchOutcomes, "write_batch", counted)


@contextmanager
def logging_to(failures, is_verbose):
    """Add to ``failures`` every exception that is logged, which includes those of tasks that nobody awaits."""

    class Handler(logging.Handler):
        def emit(self, record):
            is_provoked = record.exc_info and PROVOKED.search(str(record.exc_info[1]))
            if (record.exc_info and not is_provoked) or record.name == "asyncio":
                failures.append(self.format(record))
            if is_verbose:
                print(f"{record.created % 100_000:.3f} {OWNER.get()} {self.format(record)}")

    root = logging.getLogger()
    handlers, level = root.handlers, root.level
    root.handlers = [Handler()]
    root.setLevel(logging.INFO if is_verbose else logging.WARNING)
    try:
        yield
        gc.collect()
    finally:
        root.handlers = handlers
        root.setLevel(level)
