"""One budget for many workers: floors, fixed parts, blocks and waiting."""

import asyncio
import copy
import pickle

import pytest

from quorate import Client, InvalidError, Limit, parse_retry_after
from quorate.testing import FakeCluster

CALL = [Limit("two", "k", fixed=True), Limit("monthly", "k", cost=3000, leave="30%")]


def test_floor_is_left_to_calls_without_one(client: Client) -> None:
    assert client.check("monthly", "k", 3500, leave="30%").remaining == 1500
    assert not client.peek("monthly", "k", leave=1500)
    assert not client.acquire("monthly", "k", leave="30%")
    assert not client.reserve("monthly", "k", leave="30%")
    assert client.check("monthly", "k", 1500)
    assert not client.permit("jobs", "k", leave=1)


@pytest.mark.parametrize("leave", [0.3, -1, "101%", "some"])
def test_bad_floor_is_named(client: Client, leave: int) -> None:
    with pytest.raises(InvalidError, match="leave"):
        client.check("monthly", "k", leave=leave)


def test_settlement_skips_the_fixed_part_and_reports_the_rest(client: Client) -> None:
    for request_id, used in ((None, 400), ("once", 800)):
        settled = client.reserve_all(CALL, request_id=request_id).settle(400)
        assert (settled, settled.used, settled.remaining, settled.limit) == (1, used, 5000 - used, 5000)
    assert client.peek("two", "k", 0).used == 2
    assert pickle.loads(pickle.dumps(settled)).used == 800


def test_refund_undoes_the_fixed_part(client: Client) -> None:
    assert client.reserve_all(CALL).refund() == 2
    assert [client.peek(one.policy, "k", 0).used for one in CALL] == [0, 0]


def test_block_denies_for_its_time_and_is_never_shortened(fake: FakeCluster, client: Client) -> None:
    assert [client.block("monthly", "k", 20), client.block("monthly", "k", 5)] == [20, 20]
    assert client.check("monthly", "k").retry_after == 20
    fake.advance(20)
    assert client.check("monthly", "k")


def test_waiter_notices_a_settlement_and_is_not_overtaken(fake: FakeCluster) -> None:
    client = fake.async_client(timeout=20)
    small = [CALL[0]._replace(cost=0, fixed=False), CALL[1]._replace(cost=1)]

    async def run() -> list[int]:
        first = await client.reserve_all(CALL)
        large = asyncio.ensure_future(client.reserve_all(CALL, wait=20))
        while await client.acquire_all([one._replace(cost=0) for one in small], wait=0):
            assert not large.done(), "the waiter never held its line"
        later = asyncio.ensure_future(client.acquire_all(small, wait=20))
        await first.settle(100)
        return [(await large).decision.limits[1].used, (await later).limits[1].used]

    assert asyncio.run(run()) == [3100, 3101]


def test_acquire_waits_for_a_settlement_only_on_request(fake: FakeCluster) -> None:
    client = fake.async_client(timeout=20)

    async def run() -> None:
        held = await client.reserve("monthly", "k", 5000)
        waiting = asyncio.create_task(client.acquire("monthly", "k", wait=60, wait_for_settlements=True))
        assert not await fake.async_client(timeout=20).acquire("monthly", "k", wait=60)
        await held.settle(1)
        assert (await waiting).used == 2

    asyncio.run(run())


@pytest.mark.parametrize(
    ("values", "seconds"),
    [
        (["40", b" 40 ", "Fri, 15 Jan 2027 08:00:40 GMT", "Friday, 15-Jan-27 08:00:40 GMT"], 40),
        (["Fri Jan 15 08:00:40 2027", "Fri, 15 Jan 2027 09:00:40 +0100"], 40),
        (["39.5"], 39.5),
        (["0", "Thu, 01 Jan 1970 00:00:00 GMT"], 0.001),
        (["3601", "9" * 5000], 3600),
        ([None, "", "soon", "-1", "nan", "inf", "1e3", "1_0", "²", "Fri, 45 Jan 2027 08:00:40 GMT"], 5),
    ],
)
def test_retry_after_is_always_a_valid_block(client: Client, values: list[str | bytes | None], seconds: float) -> None:
    assert {parse_retry_after(value, now=1_800_000_000) for value in values} == {seconds}
    assert client.block("monthly", "k", seconds) == seconds


def test_limit_stays_a_tuple_of_five_and_keeps_its_options() -> None:
    assert Limit("p", "k") == ("p", "k", 1, None, None) == tuple(Limit("p", "k", leave=1))
    for one in CALL:
        assert pickle.loads(pickle.dumps(one)) == copy.copy(one) == one._replace() != Limit(*one)
    assert repr(CALL[0]) == "Limit(policy='two', key='k', cost=1, limit=None, window=None, leave=None, fixed=True)"
