"""Compares the recorded usage of each order and limit with what the handlers served.

Of the exceptions in docs/guarantees.md, only an outage that outlasts the refund can occur here. No instance or gateway
dies, the policies fail closed, all programs are current, and no ID expires or has more than five attempts.
"""

import asyncio
import time
from collections import Counter
from typing import NamedTuple

from ..cluster import Cluster, Json, attempts, post
from .faults import Outage
from .orders import BILLED_POLICIES, Order

# The seconds for which a client tries to give up a grant.
GIVE_UP_TIMEOUT = 30
# A late refund can also make a right total wrong, so the totals must stay right for this many seconds.
STABLE_TIME = 5


class Difference(NamedTuple):
    order: Order
    policy: str
    billed: int

    def is_excused(self, outages: list[Outage]) -> bool:
        """Returns whether an order that was not served stays billed once, after an outage that outlasted its refund."""
        long = [outage for outage in outages if outage.length >= GIVE_UP_TIMEOUT]
        starts = [attempt.started_at for attempt in self.order.attempts]
        was_hit = any(it.start - GIVE_UP_TIMEOUT <= start <= it.end for it in long for start in starts)
        return self.billed == 1 and was_hit

    def __str__(self) -> str:
        order = self.order
        summary = f"{order.id} ({order.layout}): {self.policy} billed {self.billed}, served {int(order.is_served)}"
        return "\n    ".join([summary, str(order.limits), *map(str, order.attempts)])


async def usage_page(cluster: Cluster, query: Json) -> Json:
    async for _ in attempts():
        answer = await post(cluster.patient_gateway, "usage/list", query)
        if "usage" in answer:
            return answer
    raise TimeoutError(f"cannot list the usage: {answer}")


async def recorded_usage(cluster: Cluster) -> Counter[tuple[str, str]]:
    usage: Counter[tuple[str, str]] = Counter()
    for policy in BILLED_POLICIES:
        query = {"policy": policy}
        while True:
            page = await usage_page(cluster, query)
            for window in page["usage"]:
                usage[policy, window["key"]] += window["used"]
            if "next_page" not in page:
                break
            query["page"] = page["next_page"]
    return usage


async def differences(cluster: Cluster, orders: list[Order]) -> list[Difference]:
    usage = await recorded_usage(cluster)
    bills = [Difference(order, limit[0], usage[limit]) for order in orders for limit in order.billed_limits]
    return [bill for bill in bills if bill.billed != int(bill.order.is_served)]


async def final_differences(cluster: Cluster, orders: list[Order]) -> list[Difference]:
    """Returns the differences that remain when the refunds in the background have ended."""
    deadline = time.monotonic() + GIVE_UP_TIMEOUT + STABLE_TIME
    found = await differences(cluster, orders)
    while time.monotonic() < deadline:
        await asyncio.sleep(STABLE_TIME)
        earlier, found = found, await differences(cluster, orders)
        if not earlier and not found:
            break
    return found
