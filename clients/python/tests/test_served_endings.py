"""Under real servers, a request is billed if it was served, or if its customer hung up after the handler had started."""

import contextlib
import http.client
import os
import random
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from processes import FIRST_PORT, running, single_node
from quorate import Client
from test_client import eventually

POLICIES = """
[[policy]]
name = "monthly"
algorithm = "fixed_window"
limit = 5000
calendar = "month"
record_usage = true

[[policy]]
name = "paced"
algorithm = "leaky_bucket"
queue = 5
rate = "1/s"
"""
GUNICORN = "gunicorn billed_apps:wsgi --bind fd://{} --graceful-timeout 1"
SERVERS = {
    "uvicorn": "uvicorn billed_apps:asgi --fd {} --lifespan off --timeout-graceful-shutdown 1",
    "uvicorn-lifespan": "uvicorn billed_apps:asgi_with_lifespan --fd {} --lifespan on --timeout-graceful-shutdown 1",
    "gunicorn": f"{GUNICORN} --threads 4",
    "gevent": f"{GUNICORN} --worker-class gevent",
    "sync": f"{GUNICORN} --timeout 2 --preload --workers 4",
}
WSGI = ["wsgi", "flask", "django", "drf"]
STARLETTE = ["asgi", "asgi-around-layer", "asgi-in-layer", "dependency", "dependency-in-layer"]
ASYNCHRONOUS = [f"uvicorn/{one}" for one in [*STARLETTE, "django-async"]]
SITES = [*ASYNCHRONOUS, "uvicorn/drf", *(f"gunicorn/{one}" for one in WSGI)]


class Servers:
    """Starts each server when a test first needs it."""

    def __init__(self, endpoint: str, stack: contextlib.ExitStack) -> None:
        self._endpoint, self._stack = endpoint, stack
        self._ports: dict[str, int] = {}
        self._processes: dict[str, subprocess.Popen[str]] = {}
        self.client = stack.enter_context(Client(endpoint, timeout=20))

    def port(self, name: str, site: str) -> int:
        if name not in self._ports:
            listener = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            command = [sys.executable, "-m", *SERVERS[name].format(listener.fileno()).split()]
            options = {"cwd": Path(__file__).parent, "pass_fds": [listener.fileno()], "stdout": subprocess.DEVNULL}
            environment = {**os.environ, "ENDPOINTS": self._endpoint, "SITE": site}
            self._processes[name] = self._stack.enter_context(running(command, environment, **options))
            self._ports[name] = listener.getsockname()[1]
        return self._ports[name]

    def stop(self, name: str) -> None:
        del self._ports[name]
        self._processes[name].terminate()
        self._processes[name].wait(20)


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    with single_node(FIRST_PORT + 60, POLICIES) as node, contextlib.ExitStack() as stack:
        yield Servers(node.endpoint, stack)


class Customer:
    def __init__(self, servers: Servers, site: str) -> None:
        server, self._integration = site.split("/")
        self._port, self.client, self.key = servers.port(server, self._integration), servers.client, str(uuid.uuid4())
        self._sent = 0

    def send(self, ending: str, body: bytes = b"", **headers: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=60)
        connection.request("POST", f"/{self._integration}/{ending}", body, {"customer": self.key, **headers})
        self._sent += 1
        return connection

    def ask(self, ending: str, body: bytes = b"", **headers: str) -> tuple[int, bytes] | None:
        """Returns the status and the body, or None if the response broke off."""
        with contextlib.closing(self.send(ending, body, **headers)) as connection:
            try:
                response = connection.getresponse()
                return response.status, response.read()
            except (http.client.HTTPException, ConnectionError):
                return None

    def used(self, event: str = "") -> int:
        return self.client.peek("monthly", f"{self.key}:{event}" if event else self.key, 0).used

    def billed(self) -> int:
        eventually(lambda: self.used("done") == self._sent)
        return self.used()

    def hang_up_in(self, ending: str, body: bytes = b"", **headers: str) -> None:
        started = self.used("started")
        with contextlib.closing(self.send(ending, body, **headers)):
            eventually(lambda: self.used("started") > started)
        self.client.check("monthly", f"{self.key}:left")


@pytest.mark.parametrize("site", [*SITES, "gevent/flask"])
@pytest.mark.parametrize("headers", [{}, {"order": "1"}], ids=["plain", "id"])
def test_only_served_requests_are_billed(servers: Servers, site: str, headers: dict[str, str]) -> None:
    expected = {"200": 1, "404": 1, "422": 0, "500": 0, "raises": 0, "stream": 1, "stream-fails-later": 1}
    expected |= {"stream-fails-at-once": 0, "stream-fails-after-nothing": 0}
    if site == "uvicorn/drf":
        # Django reads a synchronous stream to its end before it sends the first chunk.
        expected["stream-fails-later"] = 0
    billed = {}
    for ending in expected:
        customer = Customer(servers, site)
        customer.ask(ending, **headers)
        billed[ending] = customer.billed()
    assert billed == expected


@pytest.mark.parametrize("site", [*ASYNCHRONOUS, *(f"gevent/{one}" for one in WSGI)])
def test_timeout_of_the_application_is_not_billed(servers: Servers, site: str) -> None:
    customer = Customer(servers, site)
    customer.ask("times-out")
    customer.ask("times-out", order="1")
    assert (customer.billed(), customer.used("started") > 0) == (0, True)


@pytest.mark.parametrize("is_paced", [False, True])
def test_timeout_in_djangos_middleware_is_not_billed(servers: Servers, is_paced: bool) -> None:
    customer = Customer(servers, "uvicorn/django-async")
    assert all(customer.client.check("paced", customer.key) for _ in range(2))
    assert customer.ask("times-out-inside", **({"paced": "1"} if is_paced else {})) == (504, b"")
    eventually(lambda: customer.billed() == 0)
    assert customer.used("started") == (not is_paced)


@pytest.mark.parametrize("integration", ["asgi", "dependency-in-layer", "django-async"])
def test_shutdown_refunds_the_requests_that_it_cancels(servers: Servers, integration: str) -> None:
    served, waiting, gone = (Customer(servers, f"uvicorn-lifespan/{integration}") for _ in range(3))
    assert served.ask("200") == (200, b"goods")
    gone.hang_up_in("waits")
    with contextlib.closing(waiting.send("waits")), contextlib.closing(waiting.send("worker-times-out", order="1")):
        eventually(lambda: waiting.used("started") == 2)
        assert waiting.used() == 2
        servers.stop("uvicorn-lifespan")
    assert (served.used(), waiting.used(), gone.used()) == (1, 0, 1)


def test_timeout_of_a_worker_is_not_billed(servers: Servers) -> None:
    customers = [Customer(servers, f"sync/{one}") for one in WSGI]
    for connection in [one.send("worker-times-out") for one in customers]:
        with contextlib.closing(connection):
            assert connection.getresponse().status == 500
    assert [(one.used("started"), one.billed()) for one in customers] == [(1, 0)] * 4


@pytest.mark.parametrize("site", [*SITES, "gevent/flask"])
@pytest.mark.parametrize("ending", ["raises-after-hang-up", "500-after-hang-up"])
@pytest.mark.parametrize("headers", [{}, {"order": "1"}], ids=["plain", "id"])
def test_hang_up_after_the_start_is_billed(servers: Servers, site: str, ending: str, headers: dict[str, str]) -> None:
    customer = Customer(servers, site)
    customer.hang_up_in(ending, **headers)
    assert customer.billed() == 1


def test_view_that_django_cancels_after_a_hang_up_is_billed(servers: Servers) -> None:
    customer = Customer(servers, "uvicorn/django-async")
    customer.hang_up_in("waits", order="1")
    assert customer.billed() == 1


@pytest.mark.parametrize("integration", STARLETTE)
def test_upload_that_breaks_off_is_billed(servers: Servers, integration: str) -> None:
    customer = Customer(servers, f"uvicorn/{integration}")
    customer.hang_up_in("uploads", b"half", **{"content-length": "8"})
    assert customer.billed() == 1


@pytest.mark.parametrize("server", ["uvicorn", "gunicorn", "gevent"])
def test_customer_who_left_before_the_start_is_not_billed(servers: Servers, server: str) -> None:
    sites = [one for one in SITES if one.startswith(server)] or ["gevent/flask"]
    customers = [Customer(servers, site) for site in sites]
    for customer in customers:
        assert all(customer.client.check("paced", customer.key) for _ in range(3))
        with contextlib.closing(customer.send("200", b"order", order="1", paced="1")):
            eventually(lambda customer=customer: customer.used() == 1)
    eventually(lambda: not any(one.billed() for one in customers))
    assert [one.used("started") for one in customers] == [0] * len(sites)


@pytest.mark.parametrize("site", SITES)
def test_body_reaches_the_handler_whole(servers: Servers, site: str) -> None:
    customer = Customer(servers, site)
    for size in 0, 1, 70_000, 2_000_000:
        body = random.Random(size).randbytes(size)
        assert customer.ask("echo", body, order=str(size)) == (200, body)
    assert customer.billed() == 4


@pytest.mark.parametrize("integration", STARLETTE)
def test_denied_request_is_not_asked_for_its_body(servers: Servers, integration: str) -> None:
    customer = Customer(servers, f"uvicorn/{integration}")
    assert customer.client.check("monthly", customer.key, 5000)
    with contextlib.closing(customer.send("echo", expect="100-continue", **{"content-length": "8"})) as sent:
        assert sent.sock.recv(12) == b"HTTP/1.1 429"
