"""Calls with and without request IDs, while the only node stalls, restarts or is replaced."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Any

import httpx
import pytest

from processes import FIRST_PORT, Node, single_node
from quorate import AsyncClient, Client, UnknownPolicyError
from test_client import eventually
from test_web import Build, asgi, wsgi

POLICIES = """
[[policy]]
name = "monthly"
algorithm = "fixed_window"
limit = 100_000
window = "366d"
record_usage = true

[[policy]]
name = "lockout"
algorithm = "sliding_log"
limit = 2
window = "1h"
block_for = "1h"
"""


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with single_node(FIRST_PORT + 50, POLICIES) as node:
        yield node


def connect(node: Node, **settings: Any) -> Client:
    """Returns a client that has reached every shard."""
    client = Client(node.endpoint, **{"timeout": 20, **settings})
    for key in range(20):
        assert client.check("monthly", key, timeout=20)
    return client


def instance(build: Build, client: Client, policy: str, key: str, **settings: Any) -> httpx.Client:
    def order(request: dict[str, Any]) -> str:
        return str(request["QUERY_STRING"] if build is wsgi else request["query_string"].decode())

    return build({"client": client, "policy": policy, "key": lambda _: key, "request_id": order, **settings})


def send(web: httpx.Client, order: object) -> int:
    return web.get(f"/?{order}").status_code


def used(client: Client, key: str) -> int:
    return client.peek("monthly", key, 0, timeout=20).used


@pytest.mark.parametrize(("first", "second"), [(wsgi, asgi), (asgi, wsgi)])
def test_order_is_billed_only_if_another_instance_serves_it(node: Node, first: Build, second: Build) -> None:
    key, hasty, patient = f"stall-{first.__name__}", connect(node), connect(node)
    refusing = instance(first, hasty, "monthly", key, timeout=0.2)
    serving = instance(second, patient, "monthly", key)
    with ThreadPoolExecutor(20) as pool:
        with node.stalled():
            assert list(pool.map(partial(send, refusing), range(20))) == [503] * 20
            repeats = [pool.submit(send, serving, order) for order in range(12)]
            wait(repeats, 0.2)
        assert [repeat.result() for repeat in repeats] == [200] * 12
    eventually(lambda: used(patient, key) == 12)
    # Closing finishes the refunds in the background, which must leave the served orders billed.
    hasty.close()
    assert used(patient, key) == 12


def test_request_that_is_refused_before_it_is_sent_starts_no_block(node: Node) -> None:
    client = connect(node)
    node.kill()
    try:
        for build in wsgi, asgi:
            web = instance(build, client, "lockout", "refused", timeout=0.05)
            assert [send(web, order) for order in ["", "", *(f"{build.__name__}-{n}" for n in range(4))]] == [503] * 6
    finally:
        node.start()
    eventually(lambda: send(instance(wsgi, client, "monthly", "refused"), "probe") == 200)
    # A request that was kept for later would be sent by now, or when its client closes.
    client.close()
    assert send(instance(wsgi, connect(node), "lockout", "refused"), "next") == 200


@pytest.mark.parametrize("is_async", [False, True])
def test_calls_with_ids_and_handles_wait_for_a_restart(node: Node, is_async: bool) -> None:
    key, client = f"restart-{is_async}", connect(node)
    caller: Any = AsyncClient(node.endpoint, timeout=20) if is_async else client

    async def call(method: str, *arguments: object, **options: object) -> Any:
        function = partial(getattr(caller, method), *arguments, timeout=30, **options)
        return await (function() if is_async else asyncio.to_thread(function))

    async def run() -> None:
        reservation = await call("reserve", "monthly", key, 4000, request_id="job")
        decision = await call("check", "monthly", key, 500, request_id="order")
        node.kill()
        try:
            calls = asyncio.gather(
                call("settle", reservation.handle, 10),
                call("refund", decision),
                call("reserve", "monthly", key, 1, request_id="a"),
                call("adjust", "monthly", key, 2, request_id="b"),
                call("check", "monthly", key, 4, request_id="c", retry=True),
            )
            await asyncio.wait([calls], timeout=0.5)
        finally:
            node.start()
        await calls

    asyncio.run(run())
    assert used(client, key) == 17


def test_policy_that_a_replaced_cluster_had_counts_as_an_outage(node: Node) -> None:
    client = connect(node, on_unavailable={"monthly": "fail_open", "montly": "fail_open"})
    with pytest.raises(UnknownPolicyError):
        client.check("montly", "acme")
    node.wipe()
    node.start()
    eventually(lambda: "monthly" in str(client.check("monthly", "acme", timeout=0.1).cause))
    for build in wsgi, asgi:
        for order in "", "r":
            assert send(instance(build, client, "monthly", "acme"), order) == 200
            assert send(instance(build, client, "lockout", "acme", timeout=0.1), order) == 503
    node.apply(POLICIES)
    eventually(lambda: not client.check("monthly", "acme").degraded)
    with pytest.raises(UnknownPolicyError):
        client.check("montly", "acme")
