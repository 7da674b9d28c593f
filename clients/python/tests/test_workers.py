"""Permits, results and waits in the workers that applications use: tasks, children, pools and greenlets."""

import asyncio
import multiprocessing
import pickle
import subprocess
import sys

import pytest

import quorate
from processes import Cluster
from quorate import Client
from quorate.testing import FakeCluster

# The holder of the permit can end only if the waiter yields, and a killed waiter must give up its place.
GREEN_JOBS = """
import {library}
{patch}
from quorate.testing import FakeCluster

client = FakeCluster('policy = [{{ name = "jobs", algorithm = "concurrency", limit = 1, ttl = "1h" }}]').client()

def job(name):
    with client.permit("jobs", "k", wait=20):
        {library}.sleep(0.05)
    print(name)

# The calls of a client that is still connecting start in any order.
client.peek("jobs", "k")
first, killed, last = ({library}.spawn(job, name) for name in "abc")
{library}.sleep(0.01)
killed.kill()
first.{join}(), last.{join}()
print(client.peek("jobs", "k").remaining)
"""


def test_block_that_has_ended_has_released_its_permit(fake: FakeCluster, client: Client) -> None:
    async def jobs() -> None:
        async with fake.async_client() as other:
            for _ in range(20):
                async with other.permit("jobs", "k"):
                    pass
                assert fake.remaining("jobs", "k") == 1

    for _ in range(20):
        with client.permit("jobs", "k"):
            pass
        assert fake.remaining("jobs", "k") == 1
    asyncio.run(jobs())


def test_forked_child_has_released_its_permit(cluster: Cluster) -> None:
    def job() -> None:
        with client.permit("jobs", "forked"):
            pass

    with Client(cluster.endpoints, timeout=20) as client:
        for _ in range(3):
            child = multiprocessing.get_context("fork").Process(target=job)
            child.start()
            child.join()
            assert (child.exitcode, client.peek("jobs", "forked").remaining) == (0, 1)


@pytest.mark.parametrize(
    ("library", "patch", "join"),
    [
        ("gevent", "import gevent.monkey; gevent.monkey.patch_all()", "get"),
        ("gevent", "", "get"),
        ("eventlet", "eventlet.monkey_patch()", "wait"),
        ("eventlet", "", "wait"),
    ],
)
def test_waiting_yields_to_other_greenlets(library: str, patch: str, join: str) -> None:
    script = GREEN_JOBS.format(library=library, patch=patch, join=join)
    assert subprocess.check_output([sys.executable, "-B", "-c", script], text=True).split() == ["a", "c", "1"]


def test_denial_and_results_can_be_pickled(client: Client) -> None:
    assert pickle.loads(pickle.dumps(client.check("two", "k", 2)))
    with pytest.raises(quorate.RateLimited) as denial, client.reserve("two", "k"):
        pass
    copy = pickle.loads(pickle.dumps(denial.value))
    assert (type(copy), str(copy), bool(copy.decision)) == (quorate.RateLimited, str(denial.value), False)
    assert (copy.decision.retry_after, copy.decision.limits[0].key) == (3600, "k")
    client.adjust("monthly", "k", 7)
    assert pickle.loads(pickle.dumps(client.usage("monthly", "k")))[0].used == 7


def test_call_without_asyncio_says_so(fake: FakeCluster) -> None:
    with pytest.raises(quorate.UnsupportedError, match="need an asyncio event loop; under trio"):
        fake.async_client().check("two", "k").send(None)
