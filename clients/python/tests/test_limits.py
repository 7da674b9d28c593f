"""The storages for `limits`. The fake cluster's clock is far from this machine's, so they must follow the cluster's."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from limits import aio, parse, strategies
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string

import quorate.limits
from quorate import Client
from quorate._counters import Counters
from quorate.testing import ADAPTER_POLICY, FakeCluster

TEN = parse("10/minute")


@pytest.fixture
def storage(client: Client) -> Any:
    return storage_from_string("quorate://", client=client)


def test_fixed_window_starts_at_the_first_hit(fake: FakeCluster, storage: Any) -> None:
    limiter = strategies.FixedWindowRateLimiter(storage)
    fake.advance(45)
    assert [limiter.hit(TEN, "k" * 2000, cost=4) for _ in range(3)] == [True, True, False]
    fake.advance(59)
    assert storage.get(TEN.key_for("k" * 2000)) == 12
    fake.advance(1)
    assert limiter.get_window_stats(TEN, "k" * 2000).remaining == 10


def test_sliding_window_weighs_the_previous_period(fake: FakeCluster, storage: Any) -> None:
    limiter = strategies.SlidingWindowCounterRateLimiter(storage)
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: limiter.hit(TEN, "}k{"), range(40))) == 10
    fake.advance(60 + 18)
    assert [limiter.hit(TEN, "}k{") for _ in range(4)] == [True, True, True, False]
    assert storage.get_sliding_window(TEN.key_for("}k{"), 60) == (10, 42, 3, 102)
    limiter.clear(TEN, "}k{")
    assert limiter.get_window_stats(TEN, "}k{").remaining == 10


def test_moving_window_frees_each_hit_after_its_own_minute(fake: FakeCluster, storage: Any) -> None:
    limiter = strategies.MovingWindowRateLimiter(storage)
    assert limiter.hit(TEN, "k", cost=4)
    fake.advance(45)
    assert [limiter.hit(TEN, "k", cost=cost) for cost in (11, 5, 2)] == [False, True, False]
    reset_time, remaining = limiter.get_window_stats(TEN, "k")
    assert (round(reset_time - time.time()), remaining) == (15, 1)
    fake.advance(15)
    assert [limiter.hit(TEN, "k", cost=5), limiter.hit(TEN, "k")] == [True, False]


def test_sliding_year_counts_its_hits_for_a_year(fake: FakeCluster, storage: Any) -> None:
    limiter, item = strategies.SlidingWindowCounterRateLimiter(storage), parse("2/year")
    assert [limiter.hit(item, "k") for _ in range(3)] == [True, True, False]
    fake.advance(item.get_expiry() - 1)
    assert limiter.get_window_stats(item, "k").remaining == 0
    fake.advance(1)
    assert limiter.hit(item, "k")
    limiter.clear(item, "k")
    assert limiter.get_window_stats(item, "k").remaining == 2


@pytest.mark.parametrize("strategy", strategies.STRATEGIES)
def test_missing_default_policy_names_the_file_to_apply(strategy: str) -> None:
    fake = FakeCluster(ADAPTER_POLICY.replace("counters", "others"))
    storage: Any = storage_from_string("quorate://", client=fake.client())
    limiter = strategies.STRATEGIES[strategy](storage)
    for call in (limiter.hit, limiter.test, limiter.clear):
        with pytest.raises(quorate.UnknownPolicyError, match=r"adapter-policy\.toml.*counters") as raised:
            call(TEN, "k")
        assert raised.value.kind == "unknown_policy"


def test_missing_own_policy_names_no_file(fake: FakeCluster) -> None:
    storage: Any = storage_from_string("quorate://", client=fake.client(), policy="missing")
    with pytest.raises(quorate.UnknownPolicyError) as raised:
        storage.incr("k", 60)
    assert "adapter-policy" not in str(raised.value)


def test_only_moving_windows_need_their_policy() -> None:
    counters_only = ADAPTER_POLICY[: ADAPTER_POLICY.rindex("[[policy]]")]
    storage: Any = storage_from_string("quorate://", client=FakeCluster(counters_only).client())
    storage.incr("k", 60)
    storage.clear("k")
    assert storage.get("k") == 0
    with pytest.raises(quorate.UnknownPolicyError, match="counters-moving"):
        storage.acquire_entry("k", 10, 60)


@pytest.mark.parametrize("strategy", strategies.STRATEGIES)
def test_cost_may_be_a_whole_float(storage: Any, strategy: str) -> None:
    limiter = strategies.STRATEGIES[strategy](storage)
    assert [limiter.hit(TEN, "k", cost=4.0) for _ in range(3)] == [True, True, False]
    with pytest.raises(quorate.InvalidError, match="2.5"):
        limiter.hit(TEN, "other", cost=2.5)


def test_settings_survive_the_change_from_redis() -> None:
    uri = "quorates://a:1,2?socket_timeout=1&retry_on_timeout=true"
    storage: Any = storage_from_string(uri, socket_connect_timeout=None, max_connections=9)
    assert isinstance(storage.storage, Client)
    assert storage_from_string("quorate://a:1?allow_plaintext_token=true", token="x")


def test_known_outage_fails_hits_without_sending_them(fake: FakeCluster, caplog: pytest.LogCaptureFixture) -> None:
    storage: Any = storage_from_string("quorate://", client=fake.client(timeout=2))
    assert storage.incr("k", 60) == 1
    fake.set_unavailable()
    with pytest.raises(quorate.UnavailableError):
        storage.incr("k", 60)
    for number in range(20):
        with pytest.raises(quorate.UnavailableError, match="circuit breaker"):
            storage.incr(f"k{number}", 60)
    assert caplog.messages[0].startswith("cannot count a hit: ")


def test_hit_that_arrives_after_its_period_counts_in_the_next(fake: FakeCluster, client: Client) -> None:
    steps = Counters(client, "counters", "").take("k", 10, 60, 4)
    call = next(steps)
    # The first peek corrects the clock, and the second reads the previous period.
    for _ in range(2):
        call = steps.send(call.wait())
    fake.advance(60)
    with pytest.raises(StopIteration) as end:
        while True:
            call = steps.send(call.wait())
    assert end.value.value is True
    assert [fake.granted("counters", f"{{k}}/{period}") for period in (30_000_000, 30_000_001)] == [4, 4]
    assert [fake.remaining("counters", f"{{k}}/{period}") for period in (30_000_000, 30_000_001)] == [1000, 996]


@pytest.mark.parametrize("strategy", strategies.STRATEGIES)
def test_async_storage_admits_exactly_the_limit(client: Client, strategy: str) -> None:
    limiter = aio.strategies.STRATEGIES[strategy](storage_from_string("async+quorate://", client=client))

    async def burst() -> tuple[int, int, bool]:
        granted = sum(await asyncio.gather(*(limiter.hit(TEN, "k") for _ in range(40))))
        remaining = (await limiter.get_window_stats(TEN, "k")).remaining
        await limiter.clear(TEN, "k")
        return granted, remaining, await limiter.test(TEN, "k")

    assert asyncio.run(burst()) == (10, 0, True)


def test_unsupported_calls_are_errors(storage: Any) -> None:
    with pytest.raises(NotImplementedError, match="cannot reset all keys"):
        storage.reset()
    with pytest.raises(quorate.InvalidError, match="366d"):
        storage.incr("k", 400 * 86_400)


def test_outage_gives_no_count_even_if_the_policy_fails_open(fake: FakeCluster) -> None:
    fake.set_unavailable()
    client = fake.client(timeout=0.01, connect_timeout=0, on_unavailable={"counters": "fail_open"})
    storage: Any = storage_from_string("quorate://", client=client, wrap_exceptions=True)
    assert not storage.check()
    with pytest.raises(StorageError):
        storage.get("k")


@pytest.mark.parametrize(
    ("uri", "message"),
    [
        ("quorate://a:1?tiemout=1", "no option 'tiemout'"),
        ("quorate://a:1?timeout=soon", "soon"),
        ("quorate://a:1?allow_plaintext_token=maybe", "maybe"),
        ("quorate://a:1?aligned=often", "often"),
        ("quorate://:secret@a:1", "no user or password"),
        ("quorate://a:port", "a:port"),
    ],
)
def test_bad_uri_is_a_configuration_error(uri: str, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        storage_from_string(uri)
