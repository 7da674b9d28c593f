"""Sends orders with request IDs to three instances of a service, through faults, and compares the bills."""

import argparse
import asyncio
import itertools
import random
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path

from ..cluster import Cluster, attempts
from ..drivers import Driver, start_libraries
from ..steps import Failure
from . import faults
from .bills import final_differences
from .orders import LAYOUTS, Customers, Order, shard_of

SHARDS = 3
MAX_EXCUSED_SHARE = 0.01
MAX_PRINTED_DIFFERENCES = 20


async def probe_keys(rust: Driver) -> list[str]:
    """Returns one key of each shard."""
    keys: dict[str, str] = {}
    async for _ in attempts(0):
        key = f"probe-{random.getrandbits(32)}"
        keys[await shard_of(rust, key)] = key
        if len(keys) == SHARDS:
            return list(keys.values())
    raise Failure(f"the cluster has {len(keys)} shards, not {SHARDS}")


def print_summary(orders: list[Order]) -> None:
    for layout in LAYOUTS:
        served = [order.is_served for order in orders if order.layout == layout]
        print(f"{layout}: {len(served)} orders, {sum(served)} served")
    sent = [attempt for order in orders for attempt in order.attempts]
    for instance in sorted({attempt.instance for attempt in sent}):
        outcomes = Counter(str(attempt.outcome) for attempt in sent if attempt.instance == instance)
        print(f"{instance}: {outcomes.total()} attempts, {dict(sorted(outcomes.items()))}")
    moved = sum(len({attempt.instance for attempt in order.attempts}) > 1 for order in orders)
    print(f"{moved} orders were repeated at another instance")


def verify_coverage(orders: list[Order], instances: list[str]) -> None:
    """Fails unless each instance has served and denied requests. One that refuses everything has no wrong bills."""
    seen = {(attempt.instance, order.layout, attempt.outcome) for order in orders for attempt in order.attempts}
    expected = {*itertools.product(instances, LAYOUTS, [200, 502]), *itertools.product(instances, LAYOUTS[1:], [429])}
    if missing := expected - seen:
        raise Failure(f"no attempt had these outcomes: {sorted(missing)}")


async def play(cluster: Cluster, options: argparse.Namespace) -> None:
    await cluster.start(SHARDS)
    instances = await start_libraries(cluster)
    probes = await probe_keys(instances["rust"])
    await asyncio.gather(*map(cluster.await_service, probes))
    customers = Customers(instances, options.seed)
    async with asyncio.TaskGroup() as tasks:
        injection = tasks.create_task(faults.inject(cluster, probes, options.stalls, options.kills, options.seed))
        for _ in range(options.concurrency):
            tasks.create_task(customers.keep_ordering(injection.done))
    orders = customers.orders
    found = await final_differences(cluster, orders)
    wrong = [difference for difference in found if not difference.is_excused(injection.result())]
    bills, excused = sum(len(order.billed_limits) for order in orders), len(found) - len(wrong)
    print_summary(orders)
    print(f"{bills} bills: {len(wrong)} wrong, {excused} excused by an outage that outlasted the refund")
    if wrong:
        raise Failure("\n".join(map(str, wrong[:MAX_PRINTED_DIFFERENCES])))
    if excused >= MAX_EXCUSED_SHARE * bills:
        raise Failure(f"the exceptions must excuse less than {MAX_EXCUSED_SHARE:.0%} of the bills")
    verify_coverage(orders, list(instances))


async def main(options: argparse.Namespace) -> int:
    print(f"seed {options.seed}", flush=True)
    status = 0
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(options.binaries.resolve(), Path(directory), options.port)
        try:
            await play(cluster, options)
        except* (Failure, TimeoutError) as failures:
            cluster.print_logs()
            print("---- FAILED", *failures.exceptions, sep="\n")
            print(f"To repeat the orders and faults: just test-service --seed {options.seed}")
            status = 1
        finally:
            await cluster.stop()
    return status


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="tests/scenarios/run --service", description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory with the programs and scenario-driver")
    parser.add_argument("--seed", type=int, default=random.getrandbits(32), help="selects the orders and the faults")
    parser.add_argument("--stalls", type=int, default=20)
    parser.add_argument("--kills", type=int, default=5, help="the number of leaders to kill and restart")
    parser.add_argument("--concurrency", type=int, default=8, help="the number of orders in progress")
    parser.add_argument("--port", type=int, default=25920, help="the first of 9 free ports")
    # An interrupt stops the processes, which could otherwise stay paused.
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job inherits SIG_IGN
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    sys.exit(asyncio.run(main(parser.parse_args())))
