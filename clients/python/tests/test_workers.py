"""Permits, results and waits in the workers that applications use: tasks, children, pools and greenlets."""

import asyncio
import contextlib
import multiprocessing
import pickle
import subprocess
import sys
import time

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

# Prints the number of files that calls leave open, beyond those that the library leaves by itself.
ENDED_THREADS = """
import {library}
{patch}
import contextlib, gc, os, threading
from quorate.testing import FakeCluster

client = FakeCluster('policy = [{{ name = "jobs", algorithm = "concurrency", limit = 1, ttl = "1h" }}]').client(timeout=20)
held = client.permit("jobs", "k")

def left_open(*steps):
    before = len(os.listdir("/dev/fd"))
    for _ in range(20):
        thread = threading.Thread(target=lambda: [step() for step in steps])
        thread.start()
        thread.join()
    gc.collect()
    return len(os.listdir("/dev/fd")) - before

def cancel():
    with {library}.Timeout(0.002, False):
        client.permit("jobs", "k", wait=20)

start_hub, peek = lambda: {library}.sleep(0.001), lambda: client.peek("jobs", "k")
own = left_open(start_hub)
print(max(left_open(peek), left_open(start_hub, peek) - own, left_open(start_hub, cancel) - own))
"""

GREEN_LOOP = """
import {library}
{patch}
import contextlib, quorate
from quorate.testing import FakeCluster

client = FakeCluster('policy = [{{ name = "p", algorithm = "sliding_log", limit = 1, window = "1h" }}]').client(timeout=20)
client.check("p", "k"), client.check("p", "k")
for key in ["k", ""]:
    other = {library}.spawn(lambda: None)
    for _ in range(100):
        with contextlib.suppress(quorate.InvalidError):
            client.check("p", key)
    assert other.dead, key
"""

PATCHED_SOCKETS = [
    ("gevent", "import gevent.monkey; gevent.monkey.patch_all(thread=False)"),
    ("eventlet", "eventlet.monkey_patch(socket=True)"),
]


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


@pytest.mark.parametrize(("library", "patch"), PATCHED_SOCKETS)
def test_ended_threads_leave_no_files_open(library: str, patch: str) -> None:
    script = ENDED_THREADS.format(library=library, patch=patch)
    assert int(subprocess.check_output([sys.executable, "-B", "-c", script])) < 10


@pytest.mark.parametrize(("library", "patch"), PATCHED_SOCKETS)
def test_calls_that_end_at_once_yield_to_other_greenlets(library: str, patch: str) -> None:
    subprocess.run([sys.executable, "-B", "-c", GREEN_LOOP.format(library=library, patch=patch)], check=True)


@pytest.mark.parametrize("fallback", ["fail_closed", "fail_open"])
def test_calls_that_fail_fast_yield_to_other_tasks(fake: FakeCluster, fallback: quorate.Fallback) -> None:
    async def repeat() -> None:
        client = fake.async_client(timeout=0.02)
        await client.peek("two", "k", timeout=20)
        fake.set_unavailable()
        # The first round opens the circuit breaker.
        for _ in range(2):
            other = asyncio.create_task(asyncio.sleep(0))
            for _ in range(100):
                with contextlib.suppress(quorate.UnavailableError):
                    await client.check("two", "k", on_unavailable=fallback)
            assert other.done()

    asyncio.run(repeat())


def test_block_ends_in_a_known_outage_and_its_release_goes_on(fake: FakeCluster) -> None:
    client = fake.client(timeout=0.02)
    with client.permit("jobs", "k", timeout=20):
        fake.set_unavailable()
        for _ in range(20):
            client.peek("jobs", "k", on_unavailable="fail_open")
        start = time.monotonic()
    assert time.monotonic() - start < 2
    fake.set_unavailable(False)
    assert fake.client(timeout=20).permit("jobs", "k", wait=20)
