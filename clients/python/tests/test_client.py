"""The calls of both clients, on the fake cluster."""

import asyncio
import inspect
import pickle
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import date, datetime, timedelta, timezone
from pathlib import Path

import pytest

import quorate
from quorate import Client, Limit
from quorate.testing import ADAPTER_POLICY, FakeCluster


def eventually(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.002)


def test_check_is_denied_until_exactly_retry_after(fake: FakeCluster, client: Client) -> None:
    granted = client.check("two", 7, cost=2)
    assert (granted.allowed, granted.limit, granted.remaining, granted.used) == (True, 2, 0, 2)
    assert (granted.decided_at, granted.decided_by, granted.cause) == (1_800_000_000, "cluster", None)
    denied = client.check("two", "7")
    assert not denied
    assert repr(denied) == (
        "Decision(allowed=False, limit=2, remaining=0, retry_after=3600.0, reset_after=3600.0, decided_by='cluster')"
    )
    fake.advance(timedelta(hours=1, microseconds=-1))
    assert not client.peek("two", 7)
    fake.advance(timedelta(microseconds=1))
    assert client.check("two", 7)


def test_several_limits_are_charged_together_or_not_at_all(fake: FakeCluster, client: Client) -> None:
    limits = [Limit("monthly", "acme", cost=100), Limit("two", "alice", cost=2)]
    granted = client.check_all(limits)
    assert [(one.policy, one.allowed) for one in client.check_all(limits).limits if not one] == [("two", False)]
    assert fake.remaining("monthly", "acme") == 4900
    assert [client.refund(granted), client.refund(granted)] == [2, 0]
    assert fake.remaining("monthly", "acme") == 5000


def test_reservation_is_settled_once(fake: FakeCluster, client: Client) -> None:
    with client.reserve("monthly", "acme", cost=4000) as reservation:
        with (
            pytest.raises(quorate.RateLimited, match="monthly denied") as denial,
            client.reserve("monthly", "acme", 4000),
        ):
            pytest.fail("the block of a denied reservation ran")
        assert denial.value.decision.remaining == 1000
        with pytest.raises(quorate.InvalidError, match="not -1"):
            reservation.settle(-1)
        assert reservation.settle(1200) == 1
        with pytest.raises(quorate.InvalidError, match="already settled"):
            reservation.refund()
    client.reserve_all([Limit("monthly", "acme", 500), Limit("two", "alice")]).settle([100, 1])
    assert (fake.remaining("monthly", "acme"), fake.remaining("two", "alice")) == (3700, 1)


def test_permit_is_released_by_its_block_by_a_call_or_by_collection(fake: FakeCluster, client: Client) -> None:
    with client.permit("jobs", "acme") as permit:
        assert not permit.lost
        assert not client.permit("jobs", "acme")
    assert client.permit("jobs", "acme", wait=30).release() == 1
    assert client.permit("jobs", "acme").allowed
    eventually(lambda: fake.remaining("jobs", "acme") == 1)


def test_adjustment_starts_the_callers_window(fake: FakeCluster, client: Client) -> None:
    adjusted = client.adjust("counters", "k", 1500, window=90)
    assert (adjusted.used, adjusted.remaining, adjusted.reset_after) == (1500, 0, 90)
    assert client.check("counters", "k", limit=2000, window=5).reset_after == 90
    assert [client.reset("counters", "k"), client.reset("counters", "k")] == [True, False]


def test_plans_overrides_and_usage(fake: FakeCluster, client: Client) -> None:
    client.assign_plan("acme", "pro", anchor=datetime(2026, 3, 10, 10, 22, 0, 123, timezone.utc))
    assert client.check("monthly", "acme", 6000).limit == 90_000
    fake.advance(timedelta(days=30))
    row, running = client.usage("monthly", "acme")
    assert (running.start, running.used, running.ended) == (row.end, 0, False)
    assert (row.plan, row.used, row.limit, row.ended) == ("pro", 6000, 90_000, True)
    assert row.end == datetime(2027, 2, 10, 10, 22, tzinfo=timezone.utc)
    client.assign_plan("beta", "pro", anchor=date(2026, 3, 15))
    assert client.usage("monthly", "beta")[-1].end == datetime(2027, 2, 15, tzinfo=timezone.utc)
    client.set_override("two", "acme", unlimited=True, ttl=60)
    assert client.check("two", "acme").limit is None
    assert (client.remove_override("two", "acme"), client.unassign_plan("acme")) == (True, True)


def test_client_that_has_never_connected_names_the_cause() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(quorate.UnavailableError, match=f"{address}.*refused"):
            Client(address, connect_timeout=1).check("two", "alice")


def test_outage_raises_unless_a_fallback_decides(fake: FakeCluster) -> None:
    client = fake.client(on_unavailable={"monthly": "fail_open"})
    assert client.peek("two", "alice", timeout=20)
    fake.set_unavailable()
    with pytest.raises(quorate.UnavailableError) as outage:
        client.check("two", "alice", timeout=0.01)
    copy = pickle.loads(pickle.dumps(outage.value))
    assert (type(copy), copy.kind, str(copy)) == (quorate.UnavailableError, outage.value.kind, str(outage.value))
    opened = client.check("monthly", "acme", timeout=0.01)
    assert (opened.allowed, opened.degraded, opened.decided_by, opened.limit) == (True, True, "fail_open", None)
    assert isinstance(opened.cause, quorate.UnavailableError)
    assert client.check("two", "alice", timeout=0.01, on_unavailable="local").decided_by == "local"


@pytest.mark.parametrize(
    ("call", "kind", "message"),
    [
        (lambda client: client.check("tow", "k"), quorate.UnknownPolicyError, "tow"),
        (lambda client: client.check("two", "k", 3), quorate.CostAboveMaxError, "3"),
        (lambda client: client.check("two", None), quorate.InvalidError, "not NoneType"),
        (lambda client: client.check("two", ""), quorate.InvalidError, "empty"),
        (lambda client: client.check("two", "k", 1.5), quorate.InvalidError, "the cost must be an int"),
        (lambda client: client.check("two", "k", timeout=float("nan")), quorate.InvalidError, "the timeout"),
        (lambda client: client.check("two", "k", on_unavailable="open"), quorate.InvalidError, "fail_open"),
        (lambda client: client.assign_plan("k", "pro", anchor="soon"), quorate.InvalidError, "soon"),
        (lambda client: (client.close(), client.check("two", "k")), quorate.ClosedError, "closed"),
        (lambda _: Client("a:port"), quorate.InvalidError, "a:port"),
        (lambda _: Client("a:1", token="secret"), quorate.InvalidError, "TLS"),
        (lambda _: Client("a:1", tls_ca="missing.crt"), quorate.InvalidError, "missing.crt"),
        (lambda _: FakeCluster("[[policy]]\nname = 'p'"), quorate.InvalidError, "algorithm"),
    ],
)
def test_errors_have_a_type_and_name_the_cause(
    client: Client, call: Callable[[Client], object], kind: type[quorate.Error], message: str
) -> None:
    with pytest.raises(kind, match=message) as error:
        call(client)
    assert not error.value.may_have_charged


def test_waiting_thread_does_not_hold_the_gil(fake: FakeCluster, client: Client) -> None:
    held = client.permit("jobs", "acme")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(client.permit, "jobs", "acme", wait=60)
        assert sum(pool.map(lambda _: client.check("counters", "k", limit=100).allowed, range(300))) == 100
        held.release()
        assert waiting.result().allowed


def test_async_client_serves_several_event_loops(fake: FakeCluster) -> None:
    client = fake.async_client(timeout=20)

    async def burst() -> int:
        return sum(map(bool, await asyncio.gather(*(client.check("counters", "k", limit=150) for _ in range(100)))))

    async def grants() -> None:
        async with client.reserve("monthly", "acme", 4000) as reservation:
            await reservation.settle(1200)
        permit = await asyncio.create_task(client.permit("jobs", "acme"))
        with pytest.raises(quorate.RateLimited):
            async with client.permit("jobs", "acme"):
                pytest.fail("the block of a denied permit ran")
        assert await permit.release() == 1
        await client.close()

    assert [asyncio.run(burst()), asyncio.run(burst())] == [100, 50]
    asyncio.run(grants())
    assert fake.remaining("monthly", "acme") == 3800


def test_canceled_wait_gives_its_place_back(fake: FakeCluster) -> None:
    async def cancel() -> None:
        client = fake.async_client(timeout=20)
        assert await client.acquire("paced", "k")
        before = fake.remaining("paced", "k")
        waiting = asyncio.create_task(client.acquire("paced", "k", wait=600))
        await asyncio.to_thread(eventually, lambda: fake.remaining("paced", "k") != before)
        waiting.cancel()
        await asyncio.to_thread(eventually, lambda: fake.remaining("paced", "k") == before)
        assert waiting.cancelled()

    asyncio.run(cancel())


def test_both_clients_have_the_same_documented_methods() -> None:
    names = [name for name in vars(Client) if not name.startswith("_")]
    assert names == [name for name in vars(quorate.AsyncClient) if not name.startswith("_")]
    assert all(getattr(Client, name).__doc__ for name in names)
    assert inspect.signature(Client.check).return_annotation is quorate.Decision


def test_adapter_policy_is_the_shipped_one() -> None:
    assert ADAPTER_POLICY.strip() in (Path(__file__).parents[3] / "deploy" / "adapter-policy.toml").read_text()


def test_fake_lists_usage_and_its_outage_covers_billing(fake: FakeCluster, client: Client) -> None:
    assert client.check("monthly", "acme", 7) and client.check("monthly", "big", 4500)
    assert [row.key for row in client.list_usage("monthly", over_percent=80)] == ["big"]
    fake.advance(timedelta(days=32))
    assert {row.key: row.used for row in client.list_usage("monthly", ended=True)} == {"acme": 7, "big": 4500}
    fake.set_unavailable()
    for call in [
        lambda: client.usage("monthly", "acme"),
        lambda: list(client.list_usage("monthly")),
        lambda: client.assign_plan("acme", "pro"),
        lambda: client.unassign_plan("acme"),
        lambda: client.unschedule_plan("acme"),
        lambda: client.set_override("two", "acme", limit=9),
        lambda: client.remove_override("two", "acme"),
        client.plans,
    ]:
        with pytest.raises(quorate.UnavailableError):
            call()
