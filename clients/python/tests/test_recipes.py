"""The Python code of docs/recipes, on the fake cluster with each page's policies."""

import re
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

import quorate
from quorate.testing import FakeCluster

ANSWER = Mock(usage=Mock(total_tokens=10), choices=[Mock(message=Mock(content="ok"))])


class Refusal(Exception):
    response = Mock(headers={"retry-after": "39.5"})


def load(name: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Returns the names that the page defines, and its `cluster`."""
    page = (Path(__file__).parents[3] / "docs" / "recipes" / name).read_text()
    cluster = FakeCluster(re.findall(r"```toml\n(.*?)```", page, re.DOTALL)[0])
    monkeypatch.setattr(quorate, "Client", lambda **_: cluster.client(timeout=20, remember_denials=0))
    monkeypatch.setattr(quorate, "AsyncClient", lambda **own: cluster.async_client(**{**own, "timeout": 20}))
    recipe = SimpleNamespace(cluster=cluster)
    exec("".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)), vars(recipe))  # noqa: S102
    return recipe


@pytest.fixture
def llm(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setitem(sys.modules, "openai", Mock(RateLimitError=Refusal))
    recipe = load("llm-tokens.md", monkeypatch)
    recipe.create = recipe.model.chat.completions.create
    return recipe


def test_no_minute_exceeds_the_providers_limits(llm: Any) -> None:
    for _ in range(7):
        for policy in ("requests", "tokens"):
            assert llm.limiter.check(policy, "k", llm.cluster.remaining(policy, "k"))
        llm.cluster.advance(10)
    assert [llm.cluster.granted(policy, "k") for policy in ("requests", "tokens")] == [490, 200_000]


def test_failed_call_costs_its_estimate_and_refills(llm: Any) -> None:
    llm.create.side_effect = [ANSWER, TimeoutError]
    assert llm.ask("x", is_batch=True) == "ok"
    with pytest.raises(TimeoutError) as _keeps_the_reservation:
        llm.ask("x", is_batch=True)
    assert llm.cluster.remaining("tokens", "model-a") == 40_000 - 10 - 1021
    llm.cluster.advance(1)
    assert llm.cluster.remaining("tokens", "model-a") == 40_000


def test_refused_call_pauses_the_workers_and_gives_up(llm: Any) -> None:
    llm.create.side_effect, llm.limiter.block = Refusal, Mock()
    with pytest.raises(Refusal):
        llm.ask("x", is_batch=True)
    assert [call.args for call in llm.limiter.block.mock_calls] == [("requests", "model-a", 39.5)] * 3
    assert llm.cluster.remaining("tokens", "model-a") == 40_000


def test_answer_survives_a_failed_settlement(llm: Any) -> None:
    llm.create.side_effect = lambda **_: llm.limiter.close() or ANSWER
    assert llm.ask("x", is_batch=True) == "ok"


def test_small_calls_that_always_ask_first_do_not_starve_a_large_one(llm: Any) -> None:
    for _ in range(3):
        small = 0
        while reservation := llm.limiter.reserve_all([llm.tokens(llm.SMALL)]):
            small += 1
            reservation.settle(llm.SMALL)
        assert small > 0
        with llm.limiter.reserve_all([llm.tokens(llm.LARGEST)]) as large:
            large.settle(llm.LARGEST)
        llm.cluster.advance(10)


def test_refused_geocoding_is_not_charged_and_gives_up(monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = load("paid-api.md", monkeypatch)
    recipe.call_geocoder, recipe.limiter.block = Mock(return_value=Mock(status_code=429, headers={})), Mock()
    assert recipe.geocode("here", is_bulk=True).status_code == 429
    assert (recipe.call_geocoder.call_count, recipe.cluster.remaining("geocoder-budget", "all")) == (3, 50_000)


def test_webhook_gives_no_second_quota_after_a_failed_payment(monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = load("paid-quotas.md", monkeypatch)
    steps = [("active", 1_000_000), ("past_due", 1_000_000), ("unpaid", 1000), ("active", 1_000_000), (None, 1000)]
    for status, limit in steps:
        subscription = SimpleNamespace(status=status, plan="pro", anchor=1773570120, changes_at=None)
        recipe.fetch_subscription = Mock(return_value=subscription if status else None)
        recipe.on_event("acme")
        decision = recipe.billing.check("monthly", "acme", 600_000)
        assert (decision.limit, decision.used) == (limit, 600_000)
