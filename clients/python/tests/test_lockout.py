"""The sign-in lockout, with the policies of its recipe. tests/apps covers the Django backend, which needs a database."""

import asyncio
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from quorate import AsyncLockout, InvalidError, Lockout, RateLimited, UnavailableError, UnknownPolicyError
from quorate.testing import FakeCluster

PAGE = (Path(__file__).parents[3] / "docs/recipes/sign-in.md").read_text()
POLICIES = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)[0]
ADDRESS = "203.0.113.7"

Attempt: TypeAlias = Callable[[Any, str | None, Callable[[], object]], object]


@pytest.fixture
def fake() -> FakeCluster:
    return FakeCluster(POLICIES)


@pytest.fixture(params=["sync", "async"])
def attempt(request: pytest.FixtureRequest, fake: FakeCluster) -> Attempt:
    if request.param == "sync":
        return Lockout(fake.client(remember_denials=0)).attempt
    lockout = AsyncLockout(fake.async_client(remember_denials=0))
    return lambda name, address, verify: asyncio.run(lockout.attempt(name, address, lambda: asyncio.to_thread(verify)))


def unreachable() -> None:
    pytest.fail("the password was verified")


def test_right_passwords_count_nowhere(attempt: Attempt, fake: FakeCluster) -> None:
    assert [attempt("kim", ADDRESS, lambda: "user") for _ in range(8)] == ["user"] * 8
    assert (fake.remaining("sign-in-account", "kim"), fake.remaining("sign-in-address", ADDRESS)) == (5, 100)


@pytest.mark.parametrize("name", ["kim", 7, "", "\ud800", "\U0001f600" * 3000], ids=range(5))
def test_five_wrong_passwords_lock_an_account_for_an_hour(attempt: Attempt, fake: FakeCluster, name: object) -> None:
    assert [attempt(name, ADDRESS, lambda: None) for _ in range(5)] == [None] * 5
    with pytest.raises(RateLimited) as denial:
        attempt(name, None, unreachable)
    assert (denial.value.decision.retry_after, fake.remaining("sign-in-address", ADDRESS)) == (3600, 95)
    assert attempt("ann", ADDRESS, lambda: True)
    fake.advance(3600)
    assert attempt(name, ADDRESS, lambda: True)


def test_parallel_guesses_cannot_exceed_the_limit(fake: FakeCluster) -> None:
    lockout = AsyncLockout(fake.async_client(timeout=20))

    async def guess() -> list[object]:
        guesses = (lockout.attempt("kim", ADDRESS, lambda: asyncio.sleep(0.05, False)) for _ in range(40))
        return await asyncio.gather(*guesses, return_exceptions=True)

    assert sorted(type(one).__name__ for one in asyncio.run(guess())) == ["RateLimited"] * 35 + ["bool"] * 5


def test_exception_counts_as_an_attempt_but_not_as_a_failure(attempt: Attempt, fake: FakeCluster) -> None:
    with pytest.raises(ZeroDivisionError):
        attempt("kim", ADDRESS, lambda: 1 / 0)
    assert (fake.remaining("sign-in-account", "kim"), fake.remaining("sign-in-failures", "kim")) == (4, 5)


@pytest.mark.parametrize("is_right", [True, False])
def test_outage_refuses_an_attempt_but_keeps_a_verdict(
    fake: FakeCluster, caplog: pytest.LogCaptureFixture, is_right: bool
) -> None:
    lockout = Lockout(fake.client(timeout=0.5))
    assert lockout.attempt("kim", ADDRESS, lambda: fake.set_unavailable() or is_right) is is_right
    assert "cannot record the outcome of a sign-in" in caplog.text
    with pytest.raises(UnavailableError):
        lockout.attempt("kim", ADDRESS, unreachable)


def test_mistakes_are_loud(fake: FakeCluster) -> None:
    with pytest.raises(InvalidError, match="cannot await"):
        Lockout(fake.client()).attempt("kim", ADDRESS, lambda: asyncio.sleep(0, False))
    with pytest.raises(UnknownPolicyError):
        Lockout(fake.client(), failures_policy="mistyped").attempt("kim", ADDRESS, lambda: False)
    with pytest.raises(InvalidError, match="block_for"):
        Lockout(fake.client(), block_for=0)
