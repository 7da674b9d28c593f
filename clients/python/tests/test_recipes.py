"""The Python code of docs/recipes, on the fake cluster with each page's policies."""

import asyncio
import re
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from fastapi.testclient import TestClient

import quorate
from quorate.testing import FakeCluster
from test_client import eventually

ANSWER = Mock(usage=Mock(total_tokens=10), choices=[Mock(message=Mock(content="ok"))])


class Refusal(Exception):
    response = Mock(headers={"retry-after": "39.5"})


def load(name: str, monkeypatch: pytest.MonkeyPatch, timeout: float = 20) -> Any:
    """Returns the names that the page defines, and its `cluster`."""
    page = (Path(__file__).parents[3] / "docs" / "recipes" / name).read_text()
    cluster = FakeCluster(re.findall(r"```toml\n(.*?)```", page, re.DOTALL)[0])
    monkeypatch.setattr(quorate, "Client", lambda **_: cluster.client(timeout=20, remember_denials=0))
    monkeypatch.setattr(quorate, "AsyncClient", lambda **own: cluster.async_client(**{**own, "timeout": timeout}))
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


def test_paid_quota_bills_the_reports_that_were_made(monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = load("paid-quotas.md", monkeypatch)
    web = TestClient(recipe.app)
    web.app_state["customer"] = "acme"
    post = partial(web.post, "/reports", headers={"idempotency-key": "order-17"})
    responses = [post(params={"pages": pages}) for pages in ["x", 1, 2, "x", 3]]
    assert [one.json().get("pages", one.status_code) for one in responses] == [422, 1, 1, 422, 1]
    assert recipe.cluster.remaining("monthly", "acme") == 999


def test_protected_api_limits_users_addresses_and_searches(monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = load("protect-an-api.md", monkeypatch)

    def served(count: int, path: str, user: str | None, address: str) -> int:
        web.app_state["user"] = user
        statuses = [web.get(path, headers={"x-forwarded-for": address.format(n)}).status_code for n in range(count)]
        assert set(statuses) <= {200, 429}
        return statuses.count(200)

    with TestClient(recipe.app, client=("10.0.0.1", 4711)) as web:
        assert served(22, "/items", "ann", "192.0.2.{}") == 20
        assert served(102, "/items", None, "[2001:db8::{}]:4711") == 100
        assert served(3, "/health", "ann", "2001:db8::1") == 3
        eventually(lambda: recipe.cluster.remaining("global", "everyone") == 2000 - 120)
        assert [served(6, "/search", user, "192.0.2.1") for user in ("bob", None)] == [5, 5]
        recipe.cluster.client(timeout=20).set_override("per-user", "partner", unlimited=True)
        assert served(22, "/items", "partner", "192.0.2.2") == 22
    with pytest.raises(quorate.ClosedError):
        asyncio.run(recipe.limiter.check("global", "everyone"))


def test_protected_api_starts_and_serves_in_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = load("protect-an-api.md", monkeypatch, timeout=0.05)
    recipe.cluster.set_unavailable()
    with TestClient(recipe.app) as web:
        web.app_state["user"] = "ann"
        assert [web.get(path).status_code for path in ("/health", "/items", "/search")] == [200] * 3
