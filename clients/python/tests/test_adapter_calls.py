"""The calls and log entries that the storage for `limits` makes, by default and with `aligned`."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import fastapi
import flask
import flask_limiter
import pytest
import slowapi
from fastapi.testclient import TestClient
from limits import aio, parse, strategies
from limits.storage import storage_from_string
from slowapi.errors import RateLimitExceeded
from slowapi.middleware import SlowAPIASGIMiddleware, SlowAPIMiddleware

import quorate.limits
from processes import Cluster
from quorate import Client, _own_hits
from quorate.testing import ALIGNED_POLICY, FakeCluster

TEN = parse("10/minute")
both_modes = pytest.mark.parametrize("aligned", [False, True])


class Recorder:
    """A client that records the names of its calls."""

    def __init__(self, client: Client) -> None:
        self._client, self._connection = client, self
        self.calls: list[str] = []

    def __getattr__(self, name: str) -> Any:
        self.calls.append(name)
        return getattr(self._client._connection, name)


@pytest.fixture
def recorder(fake: FakeCluster, client: Client) -> Recorder:
    fake.apply(ALIGNED_POLICY)
    return Recorder(client)


def settings(recorder: Recorder, aligned: bool) -> dict[str, Any]:
    options = {"client": recorder, "aligned": aligned}
    return {"storage_uri": "quorate://", "storage_options": options, "headers_enabled": True}


def outcome(response: Any) -> tuple[int, int]:
    return response.status_code, int(response.headers["X-RateLimit-Remaining"])


def flask_app(
    recorder: Recorder, aligned: bool, limit: Any, view: Callable[[Any], object] = id, **options: Any
) -> Callable[[], tuple[int, int]]:
    app = flask.Flask(__name__)
    limiter = flask_limiter.Limiter(lambda: "k", app=app, **settings(recorder, aligned))

    @app.get("/")
    @limiter.limit(limit, **options)
    def index() -> str:
        view(limiter)
        return ""

    return lambda: outcome(app.test_client().get("/"))


def aligned_limiter(client: Any) -> Any:
    return strategies.FixedWindowRateLimiter(storage_from_string("quorate://?aligned=true", client=client))


@both_modes
def test_flask_request_makes_one_call_for_each_limit(recorder: Recorder, aligned: bool) -> None:
    limit = "2/minute"
    get = flask_app(recorder, aligned, lambda: limit)
    assert [get() for _ in range(3)] == [(200, 1), (200, 0), (429, 0)]
    limit = "5/minute;9/hour"
    assert get() == (200, 4)
    assert recorder.calls == ["check"] * 3 + ["adjust"] * (not aligned) + ["check"] * 2


@pytest.mark.parametrize("way", ["sync", "async", SlowAPIMiddleware, SlowAPIASGIMiddleware])
def test_slowapi_request_makes_one_call(recorder: Recorder, way: Any) -> None:
    app: Any = fastapi.FastAPI()
    limiter = app.state.limiter = slowapi.Limiter(lambda: "k", ["2/minute"], **settings(recorder, False))
    app.add_exception_handler(RateLimitExceeded, slowapi._rate_limit_exceeded_handler)

    def view(request: fastapi.Request) -> fastapi.Response:
        return fastapi.Response()

    async def async_view(request: fastapi.Request) -> fastapi.Response:
        return fastapi.Response()

    if isinstance(way, str):
        app.get("/")(limiter.limit("2/minute")(view if way == "sync" else async_view))
    else:
        app.add_middleware(way)
        app.add_route("/", view)
    assert [outcome(TestClient(app).get("/")) for _ in range(3)] == [(200, 1), (200, 0), (429, 0)]
    assert recorder.calls == ["check"] * 3 + ["adjust"]


@both_modes
def test_overlapping_requests_show_their_own_hits_and_direct_reads_are_fresh(recorder: Recorder, aligned: bool) -> None:
    barrier, direct = threading.Barrier(4, timeout=20), []

    def view(limiter: Any) -> None:
        barrier.wait()
        direct.append(limiter.limiter.get_window_stats(TEN, *limiter.current_limit.request_args).remaining)

    get = flask_app(recorder, aligned, "10/minute", view)
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(lambda _: get()[1], range(4))) == [6, 7, 8, 9]
    assert direct == [6] * 4


@both_modes
def test_headers_leave_out_other_processes_hits_during_the_view(recorder: Recorder, aligned: bool) -> None:
    app = flask.Flask(__name__)
    options = settings(recorder, aligned)
    limiter: Any = flask_limiter.Limiter(lambda: "k", app=app, default_limits=["10/minute"], **options)
    other = strategies.FixedWindowRateLimiter(storage_from_string("quorate://", **options["storage_options"]))
    app.get("/")(lambda: str(other.hit(TEN, *limiter.current_limit.request_args, cost=3)))
    assert outcome(app.test_client().get("/")) == (200, 9)
    assert recorder.calls == ["check"] * 2


@both_modes
@pytest.mark.parametrize(("action", "remaining"), [("clear", 10), ("hit", 6), ("give back", 10), ("other key", 9)])
def test_headers_show_what_the_view_did_to_its_limit(
    recorder: Recorder, aligned: bool, action: str, remaining: int
) -> None:
    def view(limiter: Any) -> None:
        own = limiter.current_limit
        if action == "clear":
            limiter.storage.clear(own.key)
        elif action == "other key":
            limiter.limiter.clear(TEN, "other")
        else:
            limiter.limiter.hit(TEN, *own.request_args, cost=3 if action == "hit" else -1)

    assert flask_app(recorder, aligned, "10/minute", view)() == (200, remaining)
    assert recorder.calls.count("peek") == (action != "other key") + (aligned and action == "give back")


def test_headers_show_all_hits_of_a_request_on_one_key(recorder: Recorder) -> None:
    app: Any = fastapi.FastAPI()
    limiter = app.state.limiter = slowapi.Limiter(lambda: "k", **settings(recorder, False))

    @limiter.limit("10/minute", cost=3)
    @limiter.limit("10/minute")
    def view(request: fastapi.Request) -> fastapi.Response:
        return fastapi.Response()

    app.get("/")(view)
    assert TestClient(app).get("/").headers.get_list("X-RateLimit-Remaining") == ["6", "6"]
    assert recorder.calls == ["check"] * 2


def test_evicted_hit_is_read_again(recorder: Recorder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_own_hits, "MAX_HITS", 1)
    assert flask_app(recorder, False, "2/minute;9/hour")() == (200, 1)
    assert recorder.calls == ["check", "check", "peek"]


def test_ended_window_is_read_again(fake: FakeCluster, recorder: Recorder, monkeypatch: pytest.MonkeyPatch) -> None:
    def view(_: Any) -> None:
        later = time.time() + 61
        monkeypatch.setattr(time, "time", lambda: later)
        fake.advance(61)

    assert flask_app(recorder, False, "2/minute", view)() == (200, 2)
    assert recorder.calls == ["check", "peek"]


@both_modes
def test_deduction_counts_even_if_it_does_not_fit(recorder: Recorder, aligned: bool) -> None:
    deducts = iter([False, True, True, False])
    options = {"cost": lambda: flask.g.get("cost", 1), "deduct_when": lambda _: next(deducts)}
    get = flask_app(recorder, aligned, "10/minute", lambda _: flask.g.setdefault("cost", 7), **options)
    assert [get(), get()] == [(200, 10), (200, 3)]
    assert recorder.calls == ["peek", "peek", "check"]
    assert [get(), get()] == [(200, 0), (429, 0)]


def test_aligned_window_follows_the_clock_and_counts_only_grants(fake: FakeCluster, recorder: Recorder) -> None:
    limiter, key = aligned_limiter(recorder), "k/1/1/day" * 200
    fake.advance(45)
    hits = [limiter.hit(TEN, key, cost=cost) for cost in (11, 7, 4, 3.0, 0, 1, -2)]
    assert hits == [False, True, False, True, True, False, True]
    reset_time, remaining = limiter.get_window_stats(TEN, key)
    assert (round(reset_time - time.time()), remaining) == (15, 2)
    fake.advance(15)
    assert limiter.hit(TEN, key, cost=10)
    limiter.clear(TEN, key)
    assert limiter.get_window_stats(TEN, key).remaining == 10
    assert not limiter.hit(parse("0/minute"), key)
    assert limiter.hit(parse(f"{10**12}/minute"), key)
    with pytest.raises(quorate.InvalidError, match="60 s, not 5 s"):
        limiter.storage.incr(TEN.key_for("k"), 5)


def test_async_aligned_storage_admits_exactly_the_limit(fake: FakeCluster, recorder: Any) -> None:
    storage = storage_from_string("async+quorate://?aligned=true", client=recorder)
    limiter = aio.strategies.FixedWindowRateLimiter(storage)

    async def burst() -> int:
        return sum(await asyncio.gather(*(limiter.hit(TEN, "k") for _ in range(40))))

    assert (asyncio.run(burst()), fake.granted("counters-1m", TEN.key_for("k"))) == (10, 10)


def test_only_the_usual_windows_need_aligned_policies(client: Client) -> None:
    limiter = aligned_limiter(client)
    assert [limiter.hit(parse("1 per 7 minutes"), "k") for _ in range(2)] == [True, False]
    assert limiter.storage.incr("k", 60) == 1
    for call in (limiter.hit, limiter.test, limiter.clear):
        with pytest.raises(quorate.UnknownPolicyError, match=r"adapter-policy-aligned\.toml.*counters-1m"):
            call(TEN, "k")


def test_aligned_hit_fails_in_an_outage(fake: FakeCluster) -> None:
    fake.set_unavailable()
    client = fake.client(timeout=0.01, connect_timeout=0, on_unavailable={"counters-1m": "fail_open"})
    with pytest.raises(quorate.UnavailableError):
        aligned_limiter(client).hit(TEN, "k")


def test_aligned_policy_is_the_shipped_one() -> None:
    text = (Path(__file__).parents[3] / "deploy" / "adapter-policy-aligned.toml").read_text()
    assert text[text.index("\n[[policy]]") :] == ALIGNED_POLICY


def test_repeated_aligned_denials_make_no_log_entries(cluster: Cluster) -> None:
    def entries(limiter: Any, key: str, limit: str = "1000/hour") -> int:
        item = parse(limit)
        assert limiter.hit(item, key, cost=item.amount)
        # A key's first denial can go through the log.
        limiter.hit(item, key)
        before = sum(cluster.last_indexes().values())
        for _ in range(20):
            limiter.hit(item, key)
        return sum(cluster.last_indexes().values()) - before

    with Client(cluster.endpoints, timeout=20, remember_denials=0) as client:
        assert entries(strategies.FixedWindowRateLimiter(storage_from_string("quorate://", client=client)), "k") >= 20
        # An attempt can meet the end of the hour, or an entry that the leader makes by itself.
        for limit in ("10/hour", "1000/day", "1000/hour"):
            assert 0 in (entries(aligned_limiter(client), f"k{attempt}", limit) for attempt in range(30)), limit


@both_modes
@pytest.mark.parametrize("strategy", strategies.STRATEGIES)
@pytest.mark.parametrize("library", ["flask", "flask with deduct_when", "slowapi"])
@pytest.mark.parametrize(("limit", "cost"), [("0/day", 1), ("2/day", 5)])
def test_denial_before_the_first_grant_waits_for_the_end_of_a_window(
    recorder: Recorder, aligned: bool, strategy: str, library: str, limit: str, cost: int
) -> None:
    options = {**settings(recorder, aligned), "strategy": strategy}
    response: Any
    if library == "slowapi":
        api = fastapi.FastAPI(exception_handlers={RateLimitExceeded: slowapi._rate_limit_exceeded_handler})
        api.state.limiter = slowapi.Limiter(lambda: "k", **options)

        @api.get("/")
        @api.state.limiter.limit(limit, cost=cost)
        def index(request: fastapi.Request) -> None:
            pytest.fail("the request was served")

        response = TestClient(api).get("/")
    else:
        app = flask.Flask(__name__)
        limiter = flask_limiter.Limiter(lambda: "k", app=app, **options)
        app.get("/")(limiter.limit(limit, cost=cost, deduct_when=None if library == "flask" else bool)(lambda: ""))
        response = app.test_client().get("/")
    # The fake's clock shows 08:00.
    follows_clock = strategy == "sliding-window-counter" or (aligned and strategy == "fixed-window")
    wait = 16 * 3600 if follows_clock else 86_400
    assert (response.status_code, int(response.headers["Retry-After"])) == (429, pytest.approx(wait, abs=30))
