"""A request ID is billed once if any of its attempts was served, and otherwise not at all."""

import asyncio
from typing import Any

import pytest

import quorate.asgi
import quorate.wsgi
from quorate import Client, InvalidError, Limit, Order
from quorate.testing import FakeCluster
from test_client import eventually
from test_web import Build, Limits, asgi, dependency, drf, over_wsgi, wsgi


def billing(client: Client, **settings: Any) -> Limits:
    return {"client": client, "policy": "monthly", "key": lambda _: "acme", "request_id": lambda _: "r", **settings}


def with_digest(_: object) -> Order:
    """Leaves a request's body unread."""
    return Order("r", "digest")


def billed(fake: FakeCluster) -> int:
    return 5000 - (fake.remaining("monthly", "acme") or 0)


@pytest.mark.parametrize("build", [wsgi, asgi, dependency, drf])
@pytest.mark.parametrize(("status", "bill"), [(200, 1), (429, 0)])
def test_failed_request_stays_billed_only_if_its_overlapping_repeat_was_served(
    build: Build, fake: FakeCluster, client: Client, status: int, bill: int
) -> None:
    # A cost above the maximum makes an inner limit answer 429, which the outer one refunds.
    inner = {"client": client, "policy": "two", "cost": 1 if status == 200 else 3}
    other_instance = build(billing(fake.client(timeout=20), refund_on=[429]), inner)
    seen = []

    def fail_after_the_repeat(_: object) -> int:
        seen.append((other_instance.get("/").status_code, billed(fake)))
        return 3

    web = build(billing(client, refund_on=[429]), {**inner, "cost": fail_after_the_repeat})
    assert (web.get("/").status_code, seen, billed(fake)) == (429, [(status, 1)], bill)


def test_handler_that_refunds_a_replay_leaves_the_original_billed(fake: FakeCluster, client: Client) -> None:
    def app(environ: dict[str, Any], start: Any) -> list[bytes]:
        if environ["quorate.decision"].replayed:
            client.refund(environ["quorate.decision"])
        start("200 OK", [])
        return []

    web = over_wsgi(quorate.wsgi.RateLimitMiddleware(app, **billing(client)))
    assert ([web.get("/").status_code for _ in range(3)], billed(fake)) == ([200] * 3, 1)


def test_attempts_that_are_all_canceled_in_their_delay_are_not_billed(fake: FakeCluster, client: Client) -> None:
    app: Any = quorate.asgi.RateLimitMiddleware(pytest.fail, **billing(client, also=["paced"], request_id=with_digest))

    async def cancel() -> None:
        first = asyncio.create_task(app({"type": "http"}, None, None))
        await asyncio.to_thread(eventually, lambda: billed(fake) == 1)
        repeat = asyncio.create_task(app({"type": "http"}, None, None))
        await asyncio.wait([repeat], timeout=0.1)
        for request in first, repeat:
            assert request.cancel()
            await asyncio.wait([request])

    assert client.check("paced", "acme")
    asyncio.run(cancel())
    eventually(lambda: billed(fake) == 0)


@pytest.mark.parametrize("build", [wsgi, asgi, dependency, drf])
def test_repeat_after_retry_after_is_served(build: Build, fake: FakeCluster, client: Client) -> None:
    web = build(billing(client, also=[Limit("two", f"user-{number}") for number in range(8)]))
    assert client.check("two", "user-7", 2)
    denied = web.get("/")
    assert (denied.status_code, billed(fake)) == (429, 0)
    fake.advance(int(denied.headers["retry-after"]))
    assert ([web.get("/").status_code for _ in range(2)], billed(fake)) == ([200, 200], 1)


def test_job_that_missed_its_turn_is_decided_anew_and_takes_no_slot(fake: FakeCluster, client: Client) -> None:
    def run(job: str, *, retry: bool) -> bool:
        limits = [Limit("paced", "acme", fixed=True), Limit("monthly", "acme")]
        return client.reserve_all(limits, wait=1, request_id=job, retry=retry).allowed

    assert run("first", retry=False)
    free_slots = fake.remaining("paced", "acme")
    assert [run(job, retry=retry) for retry in (False, True) for job in "abc"] == [False] * 6
    assert (billed(fake), fake.remaining("paced", "acme")) == (1, free_slots)
    fake.advance(60)
    assert (run("a", retry=True), billed(fake)) == (True, 2)


def test_request_with_a_timeout_obeys_the_circuit_breaker(fake: FakeCluster, caplog: pytest.LogCaptureFixture) -> None:
    client = fake.client(timeout=0.01)
    assert client.check("monthly", "acme", timeout=20)
    web = wsgi(billing(client, timeout=0.1))
    fake.set_unavailable()
    eventually(lambda: web.get("/").status_code == 503 and "checks fail fast" in caplog.text)


@pytest.mark.parametrize("timeout", ["1s", -1, float("nan")])
def test_bad_timeout_fails_at_the_start(client: Client, timeout: object) -> None:
    with pytest.raises(InvalidError, match="timeout"):
        wsgi(billing(client, timeout=timeout))
