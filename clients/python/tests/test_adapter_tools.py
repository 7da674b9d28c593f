"""An operator's tools under the storages for `limits`: `keys top`, blocks and overrides."""

import asyncio
import inspect
import time
from typing import Any

import fastapi
import flask
import flask_limiter
import pytest
import slowapi
from fastapi.testclient import TestClient
from limits import aio, parse, strategies
from limits.storage import storage_from_string

import quorate.limits
from processes import Cluster
from quorate import Client
from quorate._counters import Counters
from quorate._overlap import started
from quorate._run import wait_for_steps
from quorate.testing import ADAPTER_POLICY, ALIGNED_POLICY, FakeCluster

THREE = parse("3/day")
KEY = THREE.key_for("k")
every_strategy = pytest.mark.parametrize(
    ("strategy", "policy"),
    [
        ("fixed-window", "counters"),
        ("fixed-window", "counters-1d"),
        ("moving-window", "counters-moving"),
        ("sliding-window-counter", "counters"),
    ],
)
both_storages = pytest.mark.parametrize("scheme", ["quorate", "async+quorate"])


@pytest.fixture
def fake() -> FakeCluster:
    return FakeCluster(ADAPTER_POLICY + ALIGNED_POLICY)


class Limiter:
    """Calls a strategy of either storage, for one key."""

    def __init__(self, client: Any, scheme: str, strategy: str, policy: str, key: str = "k") -> None:
        storage = storage_from_string(f"{scheme}://", client=client, aligned=policy == "counters-1d")
        kinds: Any = strategies.STRATEGIES if scheme == "quorate" else aio.strategies.STRATEGIES
        self._limiter, self._key = kinds[strategy](storage), key

    def call(self, method: str, **options: int) -> Any:
        result = getattr(self._limiter, method)(THREE, self._key, **options)
        return asyncio.run(result) if inspect.iscoroutine(result) else result

    def served(self, hits: int) -> int:
        """Returns the number of grants, each of which the reads must have foreseen."""
        served = 0
        for _ in range(hits):
            fits = self.call("test")
            assert (self.call("get_window_stats").remaining > 0, self.call("hit")) == (fits, fits)
            served += fits
        return served


@every_strategy
@both_storages
def test_block_outlasts_windows_and_keeps_the_usage(
    fake: FakeCluster, client: Client, scheme: str, strategy: str, policy: str
) -> None:
    limiter = Limiter(client, scheme, strategy, policy)
    assert limiter.served(1) == 1
    client.block(policy, KEY, 60)
    assert limiter.served(4) == 0
    fake.advance(60)
    assert limiter.served(4) == 2
    client.block(policy, KEY, 4 * 86_400)
    fake.advance(3 * 86_400)
    assert limiter.served(4) == 0
    client.unblock(policy, KEY)
    assert limiter.served(4) == 3


@every_strategy
@both_storages
@pytest.mark.parametrize("limit", [0, 1, 6, None])
def test_override_replaces_the_librarys_limit(
    client: Client, scheme: str, strategy: str, policy: str, limit: int | None
) -> None:
    client.set_override(policy, KEY, limit=limit, unlimited=limit is None)
    assert Limiter(client, scheme, strategy, policy).served(9) == (9 if limit is None else limit)


@every_strategy
@both_storages
def test_top_shows_each_hit_and_denial_once(cluster: Cluster, scheme: str, strategy: str, policy: str) -> None:
    key = f"top:{scheme}:{strategy}:{policy}"
    with Client(cluster.endpoints, timeout=20, remember_denials=0) as client:
        limiter = Limiter(client, scheme, strategy, policy, key)
        assert not limiter.call("hit", cost=4)
        limiter.call("clear")
        served = limiter.served(5)
        client.block(policy, THREE.key_for(key), 600)
        assert limiter.served(1) == 0
    top = cluster.quorate("keys", "top", "--policy", policy, "--window", "1h", "-n", "100")["keys"]
    rows = [row for row in top if THREE.key_for(key) in row["key"]]
    assert [sum(row[column] for row in rows) for column in ("checks", "denials")] == [7, 7 - served]


@every_strategy
@pytest.mark.parametrize("library", ["flask", "flask with deduct_when", "slowapi"])
def test_blocked_caller_gets_429(client: Client, strategy: str, policy: str, library: str) -> None:
    options = {"client": client, "aligned": policy == "counters-1d"}
    settings: Any = {"storage_uri": "quorate://", "storage_options": options, "strategy": strategy}
    app: Any
    web: Any
    if library == "slowapi":

        def view(request: fastapi.Request) -> str:
            return ""

        app = fastapi.FastAPI()
        app.get("/")(slowapi.Limiter(lambda: "k", **settings).shared_limit("3/day", "api")(view))
        web = TestClient(app)
    else:
        app = flask.Flask(__name__)
        limiter = flask_limiter.Limiter(lambda: "k", app=app, **settings)
        app.get("/")(limiter.shared_limit("3/day", "api", deduct_when=None if library == "flask" else bool)(lambda: ""))
        web = app.test_client()
    assert web.get("/").status_code == 200
    client.block(policy, THREE.key_for("k", "api"), 60)
    assert web.get("/").status_code == 429


@pytest.mark.parametrize("setting", ["", "caller_limit = true\nmax_cost = 1", 'caller_limit = true\nmode = "shadow"'])
def test_every_hit_counts_under_a_changed_policy(setting: str) -> None:
    fake = FakeCluster(ADAPTER_POLICY.replace("caller_limit = true", setting))
    storage: Any = storage_from_string("quorate://", client=fake.client(timeout=20))
    assert storage.get(KEY) == 0
    assert [storage.incr(KEY, 60, amount) for amount in (1, 2, 1, 2)] == [1, 3, 4, 6]
    assert storage.get(KEY) == 6


def test_concurrent_hits_get_their_own_counts(cluster: Cluster) -> None:
    async def flood(client: Any) -> list[int]:
        storage: Any = storage_from_string("async+quorate://", client=client)
        return await asyncio.gather(*(storage.incr(THREE.key_for("flood"), 600) for _ in range(2000)))

    with Client(cluster.endpoints, timeout=20) as client:
        assert sorted(asyncio.run(flood(client))) == list(range(1, 2001))


@pytest.mark.parametrize(("event", "total"), [("outage", 4), ("next window", 1)])
def test_event_between_a_denial_and_its_count(fake: FakeCluster, client: Client, event: str, total: int) -> None:
    client.adjust("counters", KEY, 3, window=60)
    steps = Counters(client, "counters", "").add(KEY, 60, 1)
    adjustment = steps.send(next(steps).wait())
    fake.advance(60)
    with pytest.raises(StopIteration) as end:
        if event == "outage":
            steps.throw(quorate.UnavailableError("no leader", "deadline"))
        steps.send(adjustment.wait())
    assert end.value.value[0] == total


def test_started_call_is_sent_before_it_is_awaited(fake: FakeCluster, client: Client) -> None:
    client.peek("counters", "k")
    steps = started(client._connection.check((quorate._native.LimitSpec("counters", "k", 1),)))
    deadline = time.monotonic() + 20
    while not fake.granted("counters", "k"):
        assert time.monotonic() < deadline
        time.sleep(0.001)
    assert wait_for_steps(steps).used == 1
