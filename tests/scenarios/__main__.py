"""Runs scenarios.toml through all clients side by side, on one real cluster and on a fake one."""

import argparse
import asyncio
import contextlib
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from .cluster import Cluster
from .drivers import CliDriver, Driver, FakeDriver, HttpDriver, start_libraries
from .steps import Failure, Inconclusive, Run, applies, conditions_of, load

ATTEMPTS = 3
CONCURRENT_RUNS = 12
SHORT_PAUSE = 0.3
# Clients refund a grant that is up to 10 seconds late. The rest is their time to reconnect.
LONGEST_OUTAGE = 8


def plan(drivers: dict[str, Driver], only: str) -> list[Run]:
    file = load()
    runs = []
    for number, scenario in enumerate(file["scenario"]):
        for client, driver in drivers.items():
            if only not in scenario["name"] or (client == "cli" and not scenario.get("cli")):
                continue
            # The fake has no differences of its own.
            library = "rust" if client == "fake" else client
            for variant in "plain", "id":
                if applies(scenario, conditions := conditions_of(file["difference"], library, variant)):
                    runs.append(Run(scenario, f"{client}-{variant}-{number}", driver, conditions))
    if not runs:
        raise Failure(f"no scenario has {only!r} in its name")
    return runs


async def for_each(runs: list[Run], action: Callable[[Run], Awaitable[None]], at_once: int = CONCURRENT_RUNS) -> None:
    """Reports the failures of all runs together."""
    slots = asyncio.Semaphore(at_once)

    async def act(run: Run) -> None:
        async with slots:
            await action(run)

    errors = [error for error in await asyncio.gather(*map(act, runs), return_exceptions=True) if error]
    if failures := [str(error) for error in errors if isinstance(error, Failure)]:
        raise Failure("\n".join(failures))
    if errors:
        raise errors[0]


@contextlib.asynccontextmanager
async def outage(cluster: Cluster, lengths: list[float]) -> AsyncIterator[None]:
    """Waits for the cluster to recover from the fault in the block, and appends the seconds without service."""
    start = time.monotonic()
    yield
    await cluster.await_service()
    lengths.append(round(time.monotonic() - start, 1))


async def inject_faults(cluster: Cluster, fake: FakeDriver, runs: list[Run]) -> list[float]:
    """Plays the phases that have faults, and returns the length of each outage."""
    lengths: list[float] = []
    async with outage(cluster, lengths), fake.paused(), cluster.paused():
        await for_each(runs, lambda run: run.play("paused"), len(runs))
    await for_each(runs, lambda run: run.play("resumed"))
    async with outage(cluster, lengths), fake.paused(), cluster.paused():
        await asyncio.sleep(SHORT_PAUSE)
    leader = cluster.nodes[await cluster.leader()]
    async with outage(cluster, lengths):
        await fake.kill_leader()
        leader.kill()
        failover = asyncio.create_task(for_each(runs, lambda run: run.play("failover"), len(runs)))
    await failover
    return lengths


async def play(cluster: Cluster, only: str) -> None:
    await cluster.start()
    fake = FakeDriver(await cluster.spawn("fake", cluster.binaries / "scenario-driver", "--fake", piped=True))
    drivers: dict[str, Driver] = {"http": HttpDriver(cluster), "cli": CliDriver(cluster), "fake": fake}
    runs = plan(drivers | await start_libraries(cluster), only)
    await for_each(runs, lambda run: run.play("healthy"))
    services = [run for run in runs if "traffic" in run.scenario]
    stop = asyncio.Event()
    traffic = asyncio.create_task(for_each(services, lambda run: run.send_traffic(stop)))
    try:
        outages = await inject_faults(cluster, fake, runs)
    finally:
        stop.set()
        await traffic
    try:
        await for_each(runs, lambda run: run.verify_total(cluster))
    except Failure as failure:
        if max(outages) > LONGEST_OUTAGE:
            raise Inconclusive(f"after an outage of {max(outages)} seconds, {failure}") from None
        raise
    for run in services:
        print(f"{run}: {len(run.served)} served and recorded, {run.refused} refused")
    print(f"{len(runs)} runs passed, with outages of {outages} seconds")


async def main(options: argparse.Namespace) -> int:
    for _ in range(ATTEMPTS):
        with tempfile.TemporaryDirectory() as directory:
            cluster = Cluster(options.binaries.resolve(), Path(directory), options.port)
            try:
                await play(cluster, options.only)
                return 0
            except Inconclusive as reason:
                print(f"inconclusive: {reason}")
            except (Failure, TimeoutError) as failure:
                cluster.print_logs()
                print(f"---- FAILED\n{failure}")
                return 1
            finally:
                await cluster.stop()
    return 1


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="tests/scenarios/run", description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory with the programs and scenario-driver")
    parser.add_argument("--only", default="", metavar="TEXT", help="run the scenarios with this in their names")
    parser.add_argument("--port", type=int, default=25900, help="the first of 9 free ports")
    # An interrupt stops the processes, which could otherwise stay paused.
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job inherits SIG_IGN
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    sys.exit(asyncio.run(main(parser.parse_args())))
