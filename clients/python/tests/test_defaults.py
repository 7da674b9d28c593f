"""What a client without settings does while the only node stalls or is down."""

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from limits.storage import storage_from_string

import quorate.limits  # noqa: F401 (it registers the scheme)
from processes import FIRST_PORT, Node, single_node
from quorate import Client, UnavailableError
from quorate.testing import ADAPTER_POLICY
from test_client import eventually

POLICIES = """
[[policy]]
name = "closed"
algorithm = "fixed_window"
limit = 100_000
window = "366d"
record_usage = true

[[policy]]
name = "open"
algorithm = "sliding_log"
limit = 1000
window = "1h"
on_unavailable = "fail_open"
"""


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with single_node(FIRST_PORT + 70, POLICIES + ADAPTER_POLICY) as node:
        yield node


def connect(node: Node, **settings: Any) -> Client:
    """Returns a client that has reached every shard."""
    client = Client(node.endpoint, **settings)
    for key in range(20):
        assert client.check("closed", key, timeout=20)
    return client


def seconds_to_fail(client: Client, key: str, **options: Any) -> float:
    start = time.monotonic()
    with pytest.raises(UnavailableError):
        client.check("closed", key, **options)
    return time.monotonic() - start


def test_only_a_check_that_fails_closed_waits_out_a_stall(node: Node) -> None:
    storage: Any = storage_from_string(f"quorate://{node.endpoint}")
    assert storage.incr("stall", 600) == 1
    with connect(node) as client, connect(node, timeout=0.05) as hasty, ThreadPoolExecutor() as pool:
        with node.stalled():
            check, hit = pool.submit(client.check, "closed", "stall"), pool.submit(storage.incr, "stall", 600)
            start = time.monotonic()
            assert client.check("open", "stall").degraded
            seconds_to_fail(hasty, "hasty")
            assert 0.9 < time.monotonic() - start < 2
        assert (check.result().degraded, hit.result()) == (False, 2)


@pytest.mark.parametrize("options", [{}, {"request_id": "order"}], ids=["plain", "id"])
def test_check_waits_three_seconds_and_then_fails_at_once(node: Node, options: dict[str, str]) -> None:
    with connect(node) as client, node.stalled():
        assert 2.5 < seconds_to_fail(client, "outage", **options) < 4.5
        eventually(lambda: seconds_to_fail(client, "outage", **options) < 0.5)


def test_late_grant_of_a_billed_policy_is_refunded(node: Node) -> None:
    # Closing the client waits for the refund.
    with connect(node) as client, node.stalled():
        seconds_to_fail(client, "late", timeout=0.2)
    with connect(node) as client:
        assert client.peek("closed", "late", 0, timeout=20).used == 0


def test_client_that_starts_in_an_outage_follows_the_policies(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(node):
        eventually(lambda: any(Path(os.environ["XDG_CACHE_HOME"], "quorate").glob("*.pb")))
    node.kill()
    try:
        with Client(node.endpoint, fail_open_until_connected=["closed"]) as client:
            assert client.check("open", "new").allowed
            seconds_to_fail(client, "new")
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
        with Client(node.endpoint, timeout=0.05, connect_timeout=0, fail_open_until_connected=["closed"]) as client:
            assert client.check("closed", "new").allowed
            with pytest.raises(UnavailableError):
                client.check("open", "new")
    finally:
        node.start()
