"""Request IDs. The cases that need no clock or outage run on both the fake cluster and real nodes."""

import asyncio
import copy
import itertools
import pickle
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any, TypeAlias

import pytest

import quorate
from quorate import Client, Limit
from quorate.testing import FakeCluster

Connect: TypeAlias = Callable[[], Client]


@pytest.fixture(params=["fake", "cluster"])
def connect(request: pytest.FixtureRequest) -> Connect:
    cluster = request.getfixturevalue(request.param)
    if isinstance(cluster, FakeCluster):
        return lambda: cluster.client(timeout=20)
    return lambda: Client(cluster.endpoints, timeout=20)


def test_check_is_charged_once_for_its_id_and_tag(connect: Connect) -> None:
    first, second = connect(), connect()
    with ThreadPoolExecutor(4) as pool:
        copies = list(pool.map(lambda client: client.check("two", "{once}a", request_id="r"), [first, second] * 2))
    assert [(one.allowed, one.used) for one in copies] == [(True, 1)] * 4
    assert second.check_all([Limit("two", "{once}a")], request_id="r", request_ttl=60, retry=True).replayed
    assert not second.check("two", "another", request_id="r").replayed
    for key, cost in [("{once}a", 2), ("{once}b", 1)]:
        with pytest.raises(quorate.InvalidError) as error:
            second.check("two", key, cost, request_id="r")
        assert (error.value.kind, error.value.may_have_charged) == ("key_reused", False)
    assert first.peek("two", "{once}a", 0).used == 1


def test_denial_is_kept_only_for_a_retry(connect: Connect) -> None:
    client = connect()
    assert client.check("two", "denied", 2)
    assert not client.check("two", "denied", request_id="first")
    assert not client.check("two", "denied", request_id="resent", retry=True)
    connect().reset("two", "denied")
    assert client.check("two", "denied", request_id="first")
    late = client.check("two", "denied", request_id="resent")
    assert (late.allowed, late.replayed) == (False, True)


def test_adjustment_counts_once(connect: Connect) -> None:
    copies = [connect().adjust("counters", "adjusted", 7, window=90, request_id="r") for _ in range(2)]
    assert [(one.used, one.reset_after, one.replayed) for one in copies] == [(7, 90, False), (7, 90, True)]


def test_another_client_settles_a_repeated_reservation_once(connect: Connect) -> None:
    with connect() as crashed:
        assert crashed.reserve("counters", "reserved", 900, request_id="job")
    client = connect()
    denied = client.reserve("counters", "reserved", 900, request_id="other")
    assert (denied.allowed, denied.refund()) == (False, 0)
    for _ in range(2):
        with client.reserve_all([Limit("counters", "reserved", 900)], request_id="job") as reservation:
            assert (reservation.decision.replayed, reservation.settle(12)) == (True, 1)
    with pytest.raises(quorate.InvalidError) as error:
        reservation.refund()
    assert error.value.kind == "handle_spent"
    assert client.reserve("counters", "reserved", 900, request_id="other").refund() == 1
    assert client.peek("counters", "reserved", 0).used == 12


@pytest.mark.parametrize("request_id", [None, "r"])
def test_amounts_follow_the_callers_limits_or_their_names(connect: Connect, request_id: str | None) -> None:
    client = connect()
    for number, actual in enumerate([[9000, 7], (9000, 7, 1), {"counters": 7, "off": 9000}]):
        key = f"amounts-{request_id}-{number}"
        limits = [Limit("off", key, 9999), Limit("counters", key, 10), Limit("two", key, fixed=True)]
        reservation = client.reserve_all(limits, request_id=request_id)
        for refused in [{}, {"off": 1}, {"counters": -1}, {1: 1}, [1] * 4, [9000, 1]]:
            with pytest.raises(quorate.InvalidError):
                reservation.settle(refused)
        assert reservation.settle(actual).used == 7


@pytest.mark.parametrize(("ttl", "seconds"), [(None, 600), (timedelta(hours=24), 86_400)])
def test_answer_is_kept_for_its_ttl(fake: FakeCluster, ttl: timedelta | None, seconds: int) -> None:
    client, used = fake.async_client(timeout=20), []
    for step in (0, seconds - 1, 1):
        fake.advance(step)
        used.append(asyncio.run(client.check("monthly", "acme", request_id="r", request_ttl=ttl)).used)
    assert used == [1, 1, 2]


def test_expired_reservation_stays_charged(fake: FakeCluster, client: Client) -> None:
    reservation = client.reserve("monthly", "acme", 1000, request_id="r")
    fake.advance(60)
    with pytest.raises(quorate.InvalidError) as error:
        reservation.settle(1)
    assert (error.value.kind, fake.remaining("monthly", "acme")) == ("handle_expired", 4000)
    repeat = client.reserve("monthly", "acme", 1000, request_id="r").decision
    assert (repeat.ended, repeat.limits[0].stays_charged) == ("expired", 1000)


def test_only_a_check_falls_back_and_that_is_not_stored(fake: FakeCluster) -> None:
    client = fake.client(on_unavailable={"monthly": "fail_open"})
    assert client.peek("monthly", "acme", timeout=20)
    fake.set_unavailable()
    opened = client.check("monthly", "acme", request_id="r", timeout=0.01)
    assert (opened.decided_by, type(opened.cause)) == ("fail_open", quorate.UnavailableError)
    with pytest.raises(quorate.UnavailableError):
        client.check("monthly", "acme", request_id="r", timeout=0.01, on_unavailable="fail_closed")
    with pytest.raises(quorate.UnavailableError):
        client.reserve("monthly", "acme", request_id="job", timeout=0.01)
    fake.set_unavailable(False)
    decided = client.check("monthly", "acme", request_id="r", retry=True, timeout=20)
    assert (decided.decided_by, decided.used, decided.replayed) == ("cluster", 1, False)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"request_id": ""}, "1 to 255 bytes"),
        ({"request_id": "é" * 128}, "1 to 255 bytes"),
        ({"request_id": 7}, "must be a str"),
        ({"request_id": "r", "request_ttl": 9}, "10 seconds to 24 hours"),
        ({"request_id": "r", "on_unavailable": "open"}, "fail_closed"),
        ({"request_ttl": 60}, "need a request_id"),
        ({"retry": True}, "need a request_id"),
    ],
)
def test_bad_options_are_named(client: Client, options: dict[str, Any], message: str) -> None:
    with pytest.raises(quorate.InvalidError, match=message):
        client.check("two", "k", **options)


def test_error_of_a_retry_never_denies_an_earlier_attempt(fake: FakeCluster) -> None:
    closed = fake.client()
    closed.close()
    fake.set_unavailable()
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        unreachable = Client(f"127.0.0.1:{refusing.getsockname()[1]}", connect_timeout=0.01)
        for client in [closed, fake.client(connect_timeout=0.01), unreachable]:
            for call, retry in itertools.product([client.check, client.reserve, client.adjust], [False, True]):
                with pytest.raises(quorate.Error) as error:
                    call("monthly", "acme", 1, request_id="r", retry=retry, timeout=0.02)
                assert error.value.may_have_charged is retry, error.value


def test_refunded_check_is_replayed_as_ended(connect: Connect) -> None:
    client = connect()
    first, second = [client.check("two", "ended", request_id="r") for _ in range(2)]
    assert (second.ended, second.limits[0].stays_charged) == (None, None)
    assert client.check("two", "ended")
    assert [client.refund(first), client.refund(first)] == [1, 0]
    client.refund(second)
    assert client.peek("two", "ended", 0).used == 1
    repeat = client.check("two", "ended", request_id="r")
    for one in [repeat, pickle.loads(pickle.dumps(repeat)), copy.copy(repeat), copy.deepcopy(repeat)]:
        assert (one.allowed, one.replayed, one.ended, one.limits[0].stays_charged) == (True, True, "refunded", 0)


def test_any_client_corrects_by_handle(connect: Connect) -> None:
    with connect() as first:
        settled = first.reserve("counters", "handled", 400, request_id="job").handle
        refunded = first.reserve("counters", "handled", 400, with_handle=True).handle
        assert first.reserve("counters", "handled", 400, with_handle=True).handle is None
    client = connect()
    assert client.refund(refunded) == 1
    assert [client.settle(settled, {"counters": 12}).used for _ in range(2)] == [12, 12]
    repeat = client.reserve("counters", "handled", 400, request_id="job").decision
    assert (repeat.ended, repeat.limits[0].stays_charged) == ("settled", 12)
    for bad in [None, "", "nonsense"]:
        with pytest.raises(quorate.InvalidError, match="handle"):
            client.settle(bad, 1)


def test_waiting_calls_are_charged_once(connect: Connect) -> None:
    client = connect()
    assert [client.acquire("two", "waited", request_id="r").replayed for _ in range(2)] == [False, True]
    held = client.reserve("counters", "waited", 900)
    reserve = partial(client.reserve, "counters", "waited", 900, wait=30, request_id="job")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(reserve)
        held.settle(1)
        assert waiting.result()
    assert (reserve().decision.replayed, client.peek("counters", "waited", 0).used) == (True, 901)


@pytest.mark.parametrize("fallback", ["fail_open", "local"])
def test_call_chooses_its_fallback(fake: FakeCluster, client: Client, fallback: quorate.Fallback) -> None:
    assert client.peek("monthly", "acme")
    fake.set_unavailable()
    options: dict[str, Any] = {"request_id": "r", "timeout": 0.01, "on_unavailable": fallback}
    assert client.check("monthly", "acme", **options).decided_by == fallback
    with client.reserve("monthly", "acme", **options) as reservation:
        assert (reservation.decision.decided_by, reservation.handle) == (fallback, None)
        reservation.settle(1)
