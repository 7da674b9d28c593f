"""What the log and the hook `on_decision` tell about a client and its set-up."""

import asyncio
import os
from typing import Any

import pytest

import quorate.asgi
import quorate.wsgi
from quorate import Client, InvalidError, Limit, Outcome, UnavailableError, UnknownPolicyError
from quorate._log import Warnings
from quorate.testing import FakeCluster
from test_client import eventually
from test_web import wsgi


def test_forked_child_gets_native_warnings(caplog: pytest.LogCaptureFixture) -> None:
    address = quorate.wsgi.client_address([])
    if (child := os.fork()) == 0:
        try:
            address({"REMOTE_ADDR": "172.18.0.2", "HTTP_X_FORWARDED_FOR": "192.0.2.1"})
        finally:
            os._exit(["not a trusted proxy" in one for one in caplog.messages] != [True])
    assert os.waitpid(child, 0)[1] == 0


def test_one_kind_of_warning_hides_no_other(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    keys = iter([None, "k"])
    web = wsgi({"client": client, "policy": "misspelled", "key": lambda _: next(keys)})
    assert [web.get("/").status_code for _ in range(2)] == [400, 500]
    assert ["has no key" in caplog.messages[0], "policy misspelled" in caplog.messages[1]] == [True, True]


def test_log_names_each_policy_that_falls_back(fake: FakeCluster, caplog: pytest.LogCaptureFixture) -> None:
    fake.set_unavailable()
    client = fake.client(timeout=0.01, connect_timeout=0, fail_open_until_connected=["monthly", "two"])
    assert all(client.check(policy, "k") for policy in ["monthly", "two"] * 2)
    assert [one.split()[2] for one in caplog.messages] == ["monthly", "two"]


def test_subjects_of_warnings_are_bounded(caplog: pytest.LogCaptureFixture) -> None:
    warnings = Warnings(3600)
    for subject in range(1000):
        warnings.warn("message", subject=str(subject))
    assert len(caplog.messages) == 257


def test_hook_gets_each_decision_and_error(client: Client) -> None:
    outcomes: list[Outcome] = []
    client.on_decision = outcomes.append
    decisions = [
        client.check_all(iter([Limit("two", "k", 2), Limit("monthly", "k")])),
        client.acquire("two", "k", wait=0.1),
        client.reserve("tokens", "k").decision,
        client.permit("jobs", "k").decision,
    ]
    with pytest.raises(UnknownPolicyError) as failure:
        client.check("misspelled", "k")
    client.peek("two", "k")
    assert [one.policies for one in outcomes] == [("two", "monthly"), ("two",), ("tokens",), ("jobs",), ("misspelled",)]
    assert [(one.decision, one.error) for one in outcomes] == [
        *((one, None) for one in decisions),
        (None, failure.value),
    ]
    client.on_decision = None
    assert (client.check("monthly", "k").allowed, len(outcomes)) == (True, 5)


def test_failing_hook_fails_no_request(fake: FakeCluster, caplog: pytest.LogCaptureFixture) -> None:
    web = wsgi({"client": fake.client(timeout=20, on_decision=lambda _: 1 / 0), "policy": "two"})
    assert [web.get("/").status_code for _ in range(3)] == [200, 200, 429]
    assert caplog.text.count("ZeroDivisionError") == 1


@pytest.mark.parametrize("hook", ["count", asyncio.sleep])
def test_hook_must_be_a_plain_function(hook: Any) -> None:
    with pytest.raises(InvalidError, match="on_decision"):
        Client(on_decision=hook)


def test_policy_fails_open_only_until_the_client_has_connected(
    fake: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    fake.set_unavailable()
    client = fake.client(timeout=0.05, connect_timeout=0, fail_open_until_connected=["monthly"])
    assert [client.check("monthly", "k").decided_by for _ in range(2)] == ["fail_open"] * 2
    assert caplog.text.count("the policy monthly is decided by its fallback") == 1
    with pytest.raises(UnavailableError):
        client.check("two", "k")
    fake.set_unavailable(False)
    eventually(lambda: not client.check("monthly", "k", timeout=20).degraded)
    fake.set_unavailable()
    with pytest.raises(UnavailableError):
        client.check("monthly", "k")
