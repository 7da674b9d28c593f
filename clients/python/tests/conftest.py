import os
from collections.abc import Iterator

import pytest

from processes import FIRST_PORT, Cluster, dev_cluster
from quorate import Client
from quorate.testing import ADAPTER_POLICY, FakeCluster

POLICIES = """
[[policy]]
name = "two"
algorithm = "sliding_log"
limit = 2
window = "1h"
max_cost = 2

[[policy]]
name = "monthly"
algorithm = "fixed_window"
limit = 5000
calendar = "month"
record_usage = true

[[policy]]
name = "jobs"
algorithm = "concurrency"
limit = 1
ttl = "1h"

[[policy]]
name = "paced"
algorithm = "leaky_bucket"
queue = 5
rate = "1/m"

[[policy]]
name = "tokens"
algorithm = "token_bucket"
capacity = 1000
refill = "100000/s"

[[policy]]
name = "off"
algorithm = "sliding_log"
limit = 9999
window = "1h"
mode = "disabled"

[[plan]]
name = "pro"
limits.monthly = { limit = 90_000 }
"""

# Nothing of the user's own setup may reach the clients.
for name in [name for name in os.environ if name.startswith("QUORATE_") and name != "QUORATE_BINARIES"]:
    del os.environ[name]


@pytest.fixture(scope="session", autouse=True)
def shared_cache(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keeps the policies of clients that several tests share out of the user's cache."""
    os.environ["XDG_CACHE_HOME"] = str(tmp_path_factory.mktemp("cache"))


@pytest.fixture(autouse=True)
def cache(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Starts each test on a machine that has never reached a cluster."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))


@pytest.fixture
def fake() -> FakeCluster:
    return FakeCluster(POLICIES + ADAPTER_POLICY)


@pytest.fixture
def client(fake: FakeCluster) -> Iterator[Client]:
    with fake.client(timeout=20, remember_denials=0) as client:
        yield client


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    with dev_cluster(FIRST_PORT, POLICIES) as cluster:
        yield cluster
