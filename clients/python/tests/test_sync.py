"""Syncs of subscriptions, on the fake cluster."""

import asyncio
from datetime import datetime, timezone
from typing import Any

import pytest

from quorate import Client, InvalidError, NextPlan, PlanState, StaleRevisionError
from quorate.testing import FakeCluster


def test_own_sync_lifts_a_cached_denial_and_spends_its_revision(fake: FakeCluster) -> None:
    client, end = fake.client(timeout=20), datetime(2027, 2, 1, tzinfo=timezone.utc)
    assert [client.check("monthly", "acme", 5000).allowed for _ in range(2)] == [True, False]
    revision = client.plan_revision("acme")
    synced = client.sync_plan("acme", PlanState("pro", next=NextPlan(None, end)), revision=revision)
    assert (synced.previous, synced.scheduled.at, synced.scheduled.plan) == (None, end, None)
    with pytest.raises(StaleRevisionError):
        fake.client().sync_plan("acme", PlanState(None), revision=revision)
    assert client.check("monthly", "acme", 5000).remaining == 80_000


def test_overtaken_async_sync_reads_again(fake: FakeCluster) -> None:
    client, plans = fake.async_client(), ["pro", None]

    async def read() -> PlanState:
        if len(plans) == 2:
            await client.sync_plan("acme", lambda: PlanState("pro"))
        return PlanState(plans.pop())

    assert asyncio.run(client.sync_plan("acme", read)).previous.plan == "pro"
    assert (plans, fake.remaining("monthly", "acme")) == ([], 90_000)


def test_sync_gives_up_after_twenty_attempts(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    monkeypatch.setattr("time.sleep", waits.append)

    def read() -> PlanState:
        client.sync_plan("acme", PlanState("pro"))
        return PlanState(None)

    with pytest.raises(StaleRevisionError):
        client.sync_plan("acme", read)
    assert [0.01 <= wait <= 1 for wait in waits] == [True] * 19


def test_exception_of_the_function_passes_through(client: Client) -> None:
    errors = [StaleRevisionError("of another key")]

    def read() -> PlanState:
        raise errors.pop()

    with pytest.raises(StaleRevisionError, match="of another key"):
        client.sync_plan("acme", read)


@pytest.mark.parametrize(
    ("state", "revision", "message"),
    [
        (None, None, "must be a PlanState, not NoneType"),
        (lambda: None, None, "must be a PlanState, not NoneType"),
        (lambda: asyncio.sleep(0), None, "AsyncClient"),
        (lambda: PlanState(None), "0" * 32, "leave revision out"),
        (PlanState(""), None, "not empty"),
        (PlanState("pro", next={}), None, "must be a NextPlan"),
        (PlanState("pro", next=NextPlan(None, None)), None, "at must be"),
        (PlanState(None), "7", "32 hexadecimal digits"),
    ],
)
def test_unclear_state_keeps_the_plan(client: Client, state: Any, revision: str | None, message: str) -> None:
    client.assign_plan("acme", "pro")
    with pytest.raises(InvalidError, match=message):
        client.sync_plan("acme", state, revision=revision)
    assert client.peek("monthly", "acme").limit == 90_000
