"""Reservations that nobody settles, and corrections whose caller goes away."""

import asyncio
import contextlib
import gc
import os
import subprocess
from collections.abc import Iterator

import pytest

import quorate
from processes import Cluster
from quorate import Client
from quorate.testing import FakeCluster
from test_client import eventually
from test_processes import script


@pytest.fixture(autouse=True)
def without_cycle_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def wait_until_refilled(fake: FakeCluster) -> None:
    # The clock stays far below the reservations' ttl.
    eventually(lambda: fake.advance(0.01) or fake.remaining("tokens", "k") == 1000)


def test_failed_block_is_settled_at_its_estimate(fake: FakeCluster, client: Client) -> None:
    limits, other = [quorate.Limit(policy, "k", 400) for policy in ("tokens", "monthly")], fake.async_client(timeout=20)

    def fail() -> None:
        with client.reserve_all(limits, ttl=3600) as reservation:
            reservation.settle([1, 2, 3])

    async def fail_later() -> None:
        with contextlib.suppress(quorate.InvalidError):
            async with pending as reservation:
                await reservation.settle([1, 2, 3])

    with contextlib.suppress(quorate.InvalidError):
        fail()
    pending = other.reserve_all(limits, ttl=3600)
    asyncio.run(fail_later())
    wait_until_refilled(fake)
    assert fake.remaining("monthly", "k") == 4200


def test_reservation_in_a_cycle_is_settled_when_collected(fake: FakeCluster, client: Client) -> None:
    cycle: list[object] = [client.reserve("tokens", "k", 900, ttl=3600)]
    cycle.append(cycle)
    del cycle
    gc.collect()
    wait_until_refilled(fake)


def test_reservation_can_be_settled_after_its_block(client: Client) -> None:
    with contextlib.suppress(KeyError), client.reserve("monthly", "k", 900) as reservation:
        raise KeyError
    assert (reservation.handle, reservation.settle(5).used) == (None, 5)


def test_close_settles_only_reservations_without_a_handle(fake: FakeCluster, client: Client) -> None:
    plain, shared = (
        client.reserve("tokens", "k", 900, ttl=3600),
        client.reserve("monthly", "k", 900, ttl=3600, with_handle=True),
    )
    client.close()
    wait_until_refilled(fake)
    with pytest.raises(quorate.ClosedError):
        plain.settle(1)
    assert shared.settle(5).used == 5


@pytest.mark.parametrize("request_id", [None, "r"])
def test_canceled_correction_completes(fake: FakeCluster, request_id: str | None) -> None:
    client = fake.async_client(timeout=20)

    async def cancel() -> None:
        first, second = [await client.reserve("monthly", key, 900, request_id=request_id) for key in "ab"]
        decision = await client.check("monthly", "c", 900, request_id=request_id)
        shared = await client.reserve("monthly", "d", 900, with_handle=True)
        by_handle = fake.async_client(timeout=20).settle(shared.handle, 20)
        for correction in [first.settle(10), second.refund(), client.refund(decision), by_handle]:
            task = asyncio.create_task(correction)
            await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])

    asyncio.run(cancel())
    eventually(lambda: [fake.remaining("monthly", key) for key in "abcd"] == [4990, 5000, 5000, 4980])


def test_exit_settles_reservations_but_a_childs_exit_does_not(cluster: Cluster) -> None:
    body = f"""
        reserve = lambda client: client.reserve("tokens", os.environ["KEY"], 300, ttl=3600)
        kept = reserve(client)
        if os.fork() == 0:
            client.peek("tokens", "kept")
            del kept
            raise SystemExit
        os.wait()
        print(client.peek("tokens", os.environ["KEY"], 0).remaining)
        orphan = reserve(quorate.Client({cluster.endpoints!r}, timeout=20))
        reserve(quorate.Client({cluster.endpoints!r}, timeout=20))
    """

    def refills(key: str) -> bool:
        command, environment = script(cluster, body), {**os.environ, "KEY": key}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=True)
        assert (done.stdout, done.stderr) == ("700\n", "")
        with Client(cluster.endpoints, timeout=20) as client:
            return client.acquire("tokens", key, 1000).allowed

    # An exit waits only a second, which an election can outlast.
    assert any(refills(f"exit-{attempt}") for attempt in range(3))
