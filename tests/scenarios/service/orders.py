"""Orders, and the customers who send them. Each order has keys of its own, so that its usage can be read by itself."""

import asyncio
import itertools
import random
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from ..cluster import TIMEOUT, Json
from ..drivers import Driver
from ..steps import Failure

BILLED_POLICIES = ("requests", "orders")
LAYOUTS = ("one limit", "one shard", "several shards")
MAX_ATTEMPTS = 5
ORDER_INTERVAL = 0.3


@dataclass
class Attempt:
    instance: str
    call: Json
    started_at: float = field(default_factory=time.monotonic)
    # The status, "canceled" or "timed out", as the customer saw it.
    outcome: int | str = "running"

    @property
    def is_served(self) -> bool:
        """Whether the handler ran and did not refund, whatever the customer saw."""
        return bool(self.call.get("handler_serves"))

    def __str__(self) -> str:
        options = {name: self.call[name] for name in ("defaults", "cancel_ms", "work_ms", "fails") if name in self.call}
        return f"{self.started_at:.3f} at {self.instance}: {self.outcome}, served: {self.is_served}, {options}"


@dataclass
class Order:
    id: str
    layout: str
    limits: list[Json]
    attempts: list[Attempt] = field(default_factory=list)

    @property
    def is_served(self) -> bool:
        return any(attempt.is_served for attempt in self.attempts)

    @property
    def billed_limits(self) -> list[tuple[str, str]]:
        return [(limit["policy"], limit["key"]) for limit in self.limits if limit["policy"] in BILLED_POLICIES]


async def shard_of(rust: Driver, key: str) -> str:
    answer = await rust({"do": "locate", "policy": "", "key": key, "units": 0, "timeout_ms": 0})
    if answer.get("shard") is None:
        raise Failure(f"the Rust client knows no shard for {key}: {answer}")
    return str(answer["shard"])


class Customers:
    """Sends orders, and repeats them at any instance."""

    def __init__(self, instances: Mapping[str, Driver], seed: int) -> None:
        self.instances = instances
        self.seed = seed
        self.numbers = itertools.count()
        self.orders: list[Order] = []

    async def keep_ordering(self, is_done: Callable[[], bool]) -> None:
        """Places one order after another, so that a slow machine gets fewer."""
        while not is_done():
            async with asyncio.TaskGroup() as requests:
                await self.place(next(self.numbers), requests)
            await asyncio.sleep(ORDER_INTERVAL)

    async def place(self, number: int, tasks: asyncio.TaskGroup) -> None:
        """Sends one order until its customer is done. `tasks` takes the requests that go on without the customer."""
        chance = random.Random(f"{self.seed}-{number}")
        order = await self.create(f"order-{number}", chance)
        self.orders.append(order)
        for _ in range(MAX_ATTEMPTS):
            answer = await self.send(order, chance, tasks)
            # Some customers repeat an order that was served, and some abandon one that was not.
            if chance.random() >= (0.2 if answer.get("status") == 200 else 0.75):
                return
            await asyncio.sleep(float(answer.get("retry_after") or chance.choice([0, 0, 0.05, 0.5])))

    async def create(self, name: str, chance: random.Random) -> Order:
        layout = chance.choice(LAYOUTS)
        # The orders of a layout share its rate limits, which deny or delay some of them.
        customer = f"customer-{LAYOUTS.index(layout)}"
        keys = {"requests": name}
        if layout == "one shard":
            keys = dict.fromkeys(BILLED_POLICIES, f"{{{customer}}}{name}")
        elif layout == "several shards":
            rust, other = self.instances["rust"], name
            while await shard_of(rust, other) == await shard_of(rust, name):
                other += "+"
            keys["orders"] = other
        if layout != "one limit" and (rate := chance.choice(["burst", "burst", "pace", None])):
            keys[rate] = f"{{{customer}}}"
        return Order(name, layout, [{"policy": policy, "key": key} for policy, key in keys.items()])

    async def send(self, order: Order, chance: random.Random, tasks: asyncio.TaskGroup) -> Json:
        """Makes one attempt. Returns the response, which is empty if the customer has not waited for it."""
        first, *also = order.limits
        call = first | {"do": "serve", "id": order.id, "also": also, "units": 1, "timeout_ms": TIMEOUT * 1000}
        call |= {"defaults": chance.random() < 0.5, "work_ms": chance.choice([0, 0, 20, 300])}
        call["fails"] = chance.random() < 0.15
        # A customer who cancels closes the connection. After a timeout it stays open, as behind a proxy.
        behavior = chance.choice(["waits", "waits", "cancels", "times out"])
        timeout_ms = chance.choice([1, 3, 10, 100, 400, 1000])
        if behavior == "cancels":
            call["cancel_ms"] = timeout_ms
        attempt = Attempt(chance.choice(list(self.instances)), call)
        order.attempts.append(attempt)
        request = tasks.create_task(self.request(attempt))
        await asyncio.wait([request], timeout=timeout_ms / 1000 if behavior == "times out" else None)
        answer = request.result() if request.done() else {}
        attempt.outcome = answer.get("status") or answer.get("error") or "timed out"
        return answer

    async def request(self, attempt: Attempt) -> Json:
        try:
            answer = await asyncio.wait_for(self.instances[attempt.instance](attempt.call), TIMEOUT)
        except TimeoutError:
            raise Failure(f"{attempt.instance} did not answer {attempt.call}") from None
        status = answer.get("status")
        is_expected = status in (200, 429, 502, 503) or answer.get("error") == "canceled"
        if not is_expected or (status is not None and attempt.is_served != (status == 200)):
            raise Failure(f"{attempt.instance} answered {attempt.call} with {answer}")
        return answer
