"""Credits, the lifting of blocks and the reasons of denials, on the fake cluster."""

import asyncio
import pickle
from datetime import datetime, timezone

import pytest

from quorate import InvalidError, RateLimited
from quorate.testing import FakeCluster

WALLET = """
[[policy]]
name = "wallet"
algorithm = "fixed_window"
limit = 0
calendar = "month"
record_usage = true
credits = true
"""


def test_own_add_lifts_a_cached_denial_and_counts_once() -> None:
    client = FakeCluster(WALLET).client(timeout=20)
    denied = client.check("wallet", "acme", 30)
    assert (denied.reason, denied.limits[0].reason, denied.credits) == ("credits", "credits", 0)
    assert str(RateLimited(denied)) == "the limit wallet denied the request; add credits"
    added = [client.add_credits("wallet", "acme", 100, id=7, expires="period-end") for _ in range(2)]
    assert [(one.changed, one.units, one.balance) for one in added] == [(True, 100, 100), (False, 0, 100)]
    granted = client.check("wallet", "acme", 30)
    assert (granted.reason, granted.credits, client.usage("wallet", "acme")[0].from_credits) == (None, 70, 30)
    assert client.void_credits("wallet", "acme", id=7).units == 70
    (lot,) = pickle.loads(pickle.dumps(client.credits("wallet", "acme"))).lots
    assert (lot.id, lot.left, lot.lost, lot.expires) == ("7", 0, 70, datetime(2027, 2, 1, tzinfo=timezone.utc))
    with pytest.raises(InvalidError, match="other units"):
        client.add_credits("wallet", "acme", 5, id=7)
    with pytest.raises(InvalidError, match="expires 3600 is too small"):
        client.add_credits("wallet", "acme", 5, id=8, expires=3600)


def test_async_client_unblocks_and_lists_debts() -> None:
    async def run() -> None:
        client = FakeCluster(WALLET).async_client(timeout=20)
        await client.add_credits("wallet", "acme", 9, id="a")
        await client.block("wallet", "acme", 60)
        assert (await client.check("wallet", "acme")).reason == "block"
        assert (await client.unblock("wallet", "acme")).was_blocked
        assert (await client.check("wallet", "acme")).credits == 8
        assert (await client.adjust("wallet", "shop", 4)).credits == -4
        assert [(one.key, one.balance) async for one in client.list_credits("wallet", below=0)] == [("shop", -4)]

    asyncio.run(run())


def test_partial_void_shows_in_the_lots_and_a_debt_in_the_usage() -> None:
    client = FakeCluster(WALLET).client(timeout=20)
    client.add_credits("wallet", "acme", 100, id="pack")
    assert [client.void_credits("wallet", "acme", id="pack", units=40).units for _ in range(2)] == [40, 0]
    client.adjust("wallet", "acme", 70)
    assert client.usage("wallet", "acme")[0].owed == 10
    ((lot,),) = [key.lots for key in client.list_credits("wallet", lots=True)]
    assert (lot.spent, lot.lost, lot.left, lot.void_units, lot.added_at is None) == (60, 40, 0, 40, False)
    assert client.adjust("wallet", "acme", -99).given_back == 70
