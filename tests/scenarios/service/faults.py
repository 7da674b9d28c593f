"""Stalls nodes and kills leaders, one fault at a time."""

import asyncio
import itertools
import random
import time
from typing import NamedTuple

from ..cluster import Cluster

# In seconds. They fall before, between and after the deadlines of the middleware: 1, 1.5 and 5 seconds.
STALL_LENGTHS = (0.3, 1.2, 2.0, 0.7, 6.0, 1.7, 3.0)
DOWNTIME = 2.0
FAULT_INTERVAL = 3.0


class Outage(NamedTuple):
    """The time from a fault until every shard has served again."""

    start: float
    end: float

    @property
    def length(self) -> float:
        return self.end - self.start


async def inject(cluster: Cluster, probes: list[str], stalls: int, kills: int, seed: int) -> list[Outage]:
    """Injects the faults in a random order. `probes` has one key of each shard."""
    chance = random.Random(seed)
    faults: list[float | None] = [*itertools.islice(itertools.cycle(STALL_LENGTHS), stalls), *[None] * kills]
    chance.shuffle(faults)
    outages = []
    for stall in faults:
        await asyncio.sleep(FAULT_INTERVAL)
        leader = await cluster.leader(chance.randrange(len(probes)))
        start = time.monotonic()
        if stall is None:
            fault = f"killed and restarted the leader {leader}"
            cluster.nodes[leader].kill()
            await cluster.nodes[leader].wait()
            await asyncio.sleep(DOWNTIME)
            await cluster.start_node(leader)
        else:
            stalled = [leader] if chance.random() < 0.3 else cluster.addresses
            fault = f"stalled {len(stalled)} of the nodes for {stall} s"
            async with cluster.paused(*stalled):
                await asyncio.sleep(stall)
        await asyncio.gather(*map(cluster.await_service, probes))
        outages.append(Outage(start, time.monotonic()))
        print(f"{start:.3f} {fault}; all shards served after {outages[-1].length:.1f} s", flush=True)
    return outages
