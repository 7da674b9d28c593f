"""Changes of plans, on the fake cluster and on real nodes."""

import asyncio
import json
import pickle
import time
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from processes import FIRST_PORT, Cluster, dev_cluster
from quorate import AsyncClient, Client, InvalidError, NeedsForceError, PlanState, StaleRevisionError
from quorate.testing import FakeCluster

PLANS = """
[[policy]]
name = "billed"
algorithm = "fixed_window"
limit = 9
calendar = "month"
record_usage = true
final_after = "1h"

[[plan]]
name = "trial"
limits.billed = {}

[[plan]]
name = "paid"
limits.billed = { limit = 1000 }
"""


def test_conversion_and_cancellation_keep_their_totals() -> None:
    fake = FakeCluster(PLANS)
    client, now = fake.client(timeout=20), datetime(2027, 1, 15, 8, tzinfo=timezone.utc)
    client.assign_plan("acme", "trial")
    client.adjust("billed", "acme", 7)
    fake.advance(60)
    converted = client.assign_plan("acme", "paid", anchor=1773138120, end_period=True, as_of=now.timestamp() + 0.5)
    assert (converted.previous and converted.previous.plan, converted.ignored, converted.warnings) == (
        "trial",
        False,
        [],
    )
    assert client.unassign_plan_outcome("acme", as_of=now).ignored
    client.adjust("billed", "acme", 30)
    assert [(row.used, row.closing) for row in client.usage("billed", "acme")] == [(7, True), (30, False)]

    change = client.unassign_plan_outcome("acme", at="period-end").scheduled
    assert change is not None
    assert (change.at, change.plan) == (datetime(2027, 2, 10, 10, 22, tzinfo=timezone.utc), None)
    assert asyncio.run(fake.async_client().unschedule_plan("acme")).scheduled is None
    assert client.unassign_plan("acme", at="2027-02-10T11:22:00+01:00") is True
    fake.advance(timedelta(days=27))
    client.adjust("billed", "acme", 2)
    rows = [(row.plan, row.used, row.ended) for row in client.usage("billed", "acme")]
    assert rows == [("trial", 7, True), ("paid", 30, True), (None, 2, False)]
    with pytest.raises(NeedsForceError):
        client.reset("billed", "acme")
    assert [client.reset_outcome("billed", "acme", force=True).cleared for _ in range(2)] == [2, None]


def test_results_of_changes_can_be_written_as_json(client: Client) -> None:
    anchor = "2026-03-01T00:00:00+09:00[Asia/Tokyo]"
    results = [
        client.assign_plan("a", "pro", anchor=anchor),
        client.unassign_plan_outcome("a", at="2030-01-01T00:00:00Z"),
        client.unschedule_plan("a"),
        client.set_override("monthly", "a", anchor=anchor),
    ]
    assigned, canceled, resumed, warning = json.loads(json.dumps(results))
    assert assigned == {"previous": None, "scheduled": None, "ignored": False, "warnings": [warning]}
    assert canceled["scheduled"]["at"] == resumed["previous"]["scheduled"]["at"] == "2030-01-01T00:00:00+00:00"
    assert (repr(pickle.loads(pickle.dumps(results))), len(set(results))) == (repr(results), 4)


def test_anchor_with_a_named_zone_gets_a_warning(client: Client) -> None:
    (warning,) = client.assign_plan("a", "pro", anchor=datetime(2026, 3, 1, tzinfo=ZoneInfo("Asia/Tokyo"))).warnings
    assert (warning.code, "Asia/Tokyo" in warning.message) == ("anchor_zone_dropped", True)
    assert repr(client.set_override("monthly", "a", anchor="2026-03-01T00:00:00+09:00[Asia/Tokyo]")) == repr(warning)
    assert client.assign_plan("b", "pro", anchor="2026-03-01").warnings == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"anchor": 1773570120000}, "milliseconds"),
        ({"as_of": 1773570120000}, "milliseconds"),
        ({"at": 3600}, "too small"),
        ({"at": datetime(2027, 3, 1)}, "with a time zone"),
        ({"at": "period_end"}, "period-end"),
        ({"as_of": float("nan")}, "Unix seconds"),
    ],
)
def test_unclear_time_is_refused(client: Client, options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidError, match=message):
        client.assign_plan("acme", "pro", **options)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with dev_cluster(FIRST_PORT + 40, PLANS) as own:
        yield own


def test_listings_show_scheduled_changes_and_count_closing_windows(cluster: Cluster) -> None:
    client, anchor = Client(cluster.endpoints, timeout=20), time.time() - 60
    client.assign_plan("shop", "trial", anchor=anchor)
    client.adjust("billed", "shop", 7)
    client.assign_plan("shop", "paid", anchor=anchor, end_period=True)
    for key in ["shop", "later"]:
        client.assign_plan(key, "trial", anchor=anchor, at="period-end")
    assert [(one.key, one.scheduled and one.scheduled.plan) for one in client.plan_members("paid")] == [
        ("shop", "trial")
    ]
    assert list(client.plan_members("trial")) == []
    assert {one.key: one.plan for one in client.plan_subscriptions("trial")} == {"shop": "paid", "later": None}
    assert [(plan.keys, plan.scheduled_keys) for plan in client.plans() if plan.name == "trial"] == [(0, 2)]
    ended = client.list_usage("billed", ended=True)
    assert (list(ended), ended.closing) == ([], 1)

    async def count() -> tuple[int, int]:
        listing = AsyncClient(cluster.endpoints).list_usage("billed", ended=True)
        return len([row async for row in listing]), listing.closing

    assert asyncio.run(count()) == (0, 1)

    # A sync and an erasure take their keys out of the listings.
    revision = client.plan_revision("later")
    assert client.sync_plan("later", lambda: PlanState(None)).scheduled is None
    with pytest.raises(StaleRevisionError):
        client.sync_plan("later", PlanState("paid"), revision=revision)
    with pytest.raises(NeedsForceError):
        client.erase("shop")
    assert [(one.policy, one.plan) for one in client.explain("shop").policies] == [("billed", "paid")]
    assert client.erase("shop", force=True).plan == "paid"
    assert list(client.plan_subscriptions("trial")) == []
