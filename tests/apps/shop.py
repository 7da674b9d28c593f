"""The paid applications, their customers, and the gate through which a test controls each handler.

examples/protect-an-api/paid/endings/README.md lists the routes and the steps of a handler.
"""

import contextlib
import http.client
import itertools
import json
import os
import select
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from callers import send
from cluster import Cluster
from frameworks import EXAMPLES, NODE, PYTHON
from processes import HOST, TIMEOUT_SECONDS, Process, binary, free_port, substitute, until
from sites import LONG_DEADLINE_SECONDS

PAID = EXAMPLES / "paid"
# The status of a request whose connection has ended without a whole response.
BROKEN = 0


def gunicorn(module: str) -> Callable[[int], Sequence[str]]:
    # The stand-in for the table of results is one process's, and a repeat must run beside the first request.
    return lambda port: [sys.executable, "-m", "gunicorn", "--threads", "8", "--bind", f"{HOST}:{port}", module]


COMMANDS: Mapping[str, Callable[[int], Sequence[str]]] = {
    "axum": lambda _: [binary("paid-endings")],
    "fastapi": lambda port: [sys.executable, "-m", "uvicorn", "fastapi_endings:app", "--port", str(port)],
    "flask": gunicorn("flask_endings:app"),
    "django": gunicorn("django_endings:app"),
    "express": lambda _: ["node", "../endings/express.js"],
    "fastify": lambda _: ["node", "../endings/fastify.js"],
    "nestjs": lambda _: ["node", "../endings/nestjs.js"],
}
CLIENT_FILES = {
    "fastapi": "fastapi_app.py",
    "flask": "flask_app.py",
    "django": "django_views.py",
    "express": "express.js",
    "fastify": "fastify.js",
    "nestjs": "nestjs.ts",
}

_numbers = itertools.count()


def copy_applications(directory: Path, frameworks: Sequence[str]) -> Path:
    """Returns a copy whose work waits at the gate, and whose checks outwait a busy machine."""
    copy = Path(shutil.copytree(PAID, directory / "paid"))
    shutil.copy(EXAMPLES / "package.json", directory)
    (directory / "node_modules").symlink_to(Path(os.environ["APPS_NODE_MODULES"]))
    (copy / "reports.py").write_text("from gate import make_report\n")
    (copy / "reports.js").write_text('export { makeReport } from "./endings/gate.js";\n')
    deadlines = [
        (PYTHON, {"Client()": f"Client(timeout={LONG_DEADLINE_SECONDS})"}),
        (NODE, {"QUORATE_URL }": f"QUORATE_URL, timeoutMs: {LONG_DEADLINE_SECONDS * 1000 + 500} }}"}),
    ]
    for names, change in deadlines if LONG_DEADLINE_SECONDS else []:
        for file in (copy / CLIENT_FILES[name] for name in names if name in CLIENT_FILES):
            file.write_text(substitute(file.read_text(), change))
    if "nestjs" in frameworks:
        build = ["npm", "run", "--silent", "build:paid", "--", "paid/endings/nestjs.ts", "--noResolve"]
        subprocess.run(build, cwd=directory, check=True)
    return copy


def start_application(copy: Path, framework: str, cluster: Cluster, port: int, gate_port: int) -> Process:
    variables = {
        "QUORATE_ENDPOINTS": cluster.endpoints,
        "QUORATE_URL": ",".join(f"http://{HOST}:{gateway}" for gateway in cluster.http_ports),
        **({"QUORATE_DEADLINE_MS": str(LONG_DEADLINE_SECONDS * 1000)} if LONG_DEADLINE_SECONDS else {}),
        "PYTHONPATH": f"{copy}:{copy / 'endings'}:{os.environ['APPS_PYTHON_PACKAGE']}",
        "PYTHONUNBUFFERED": "1",
        "PORT": str(port),
        "GATE_PORT": str(gate_port),
    }
    process = Process(copy / f"{framework}-{port}", COMMANDS[framework](port), variables)
    cluster.stack.callback(process.kill)

    def serves() -> bool:
        process.assert_running()
        return send(port, "GET", "/nowhere").status in (401, 404)

    until(f"{framework} serves", serves)
    return process


@dataclass(frozen=True)
class Order:
    customer: str
    path: str = "/endings"
    key: str | None = field(default_factory=lambda: f"order-{next(_numbers)}")
    topic: str = field(default_factory=lambda: f"topic-{next(_numbers)}")
    cost: int = 1


class Attempt:
    """One request, from both ends: the customer's connection, and that of its handler to the gate."""

    def __init__(self, order: Order, port: int, gate: socket.socket, stack: contextlib.ExitStack) -> None:
        self.order, self._gate, self._stack = order, gate, stack
        self.body = b""
        self._response: http.client.HTTPResponse | None = None
        self._connection = http.client.HTTPConnection(HOST, port, timeout=TIMEOUT_SECONDS)
        stack.callback(self.hang_up)
        headers = {
            "Authorization": f"Bearer token-{order.customer}",
            "Content-Type": "application/json",
            "X-Cost": str(order.cost),
            **({} if order.key is None else {"Idempotency-Key": order.key}),
        }
        self._connection.request("POST", order.path, json.dumps({"topic": order.topic}).encode(), headers)

    def has_started(self) -> bool:
        """Waits until the handler is at the gate, or the request has been answered without it."""
        ready, _, _ = select.select([self._gate, self._connection.sock], [], [], TIMEOUT_SECONDS)
        assert ready, "the request has neither a handler nor a response"
        if self._gate not in ready:
            return False
        self._handler = self._stack.enter_context(self._gate.accept()[0])
        self._handler.settimeout(TIMEOUT_SECONDS)
        with self._handler.makefile() as lines:
            assert lines.readline().strip() == self.order.topic, "the handler of another order has started"
        return True

    def started(self) -> "Attempt":
        assert self.has_started(), f"the request got {self.status()} before its handler"
        return self

    def take(self, *steps: str) -> "Attempt":
        # A server may have dropped the handler of a customer who has left.
        with contextlib.suppress(ConnectionError):
            self._handler.sendall("".join(f"{step}\n" for step in steps).encode())
        return self

    def read_line(self) -> bytes:
        self._response = self._response or self._connection.getresponse()
        return self._response.readline()

    def status(self) -> int:
        """Reads the whole response."""
        try:
            self._response = self._response or self._connection.getresponse()
            self.body = self._response.read()
        except (http.client.HTTPException, ConnectionError):
            return BROKEN
        return self._response.status

    def hang_up(self) -> None:
        if self._response:
            self._response.close()
        self._connection.close()


class Shop:
    """One framework's paid application, and the bills that its customers should get."""

    def __init__(self, framework: str, copy: Path, cluster: Cluster) -> None:
        self.framework, self.cluster, self.port = framework, cluster, free_port()
        self.expected: dict[str, int] = {}
        # Closes a test's connections, which also ends the handlers that a failed test has left at the gate.
        self.connections = contextlib.ExitStack()
        gate_port = free_port()
        self.gate = cluster.stack.enter_context(socket.create_server((HOST, gate_port)))
        self.process = start_application(copy, framework, cluster, self.port, gate_port)

    def new_customer(self) -> str:
        return f"{self.framework}-{next(_numbers)}"

    def send(self, order: Order) -> Attempt:
        return Attempt(order, self.port, self.gate, self.connections)

    def start(self, order: Order) -> Attempt:
        return self.send(order).started()

    def run(self, order: Order, *steps: str) -> int:
        return self.start(order).take(*steps).status()

    def answer_without_work(self, order: Order) -> Attempt:
        attempt = self.send(order)
        assert not attempt.has_started(), "the work has started"
        return attempt

    def catch_up(self) -> None:
        """Returns once the server has handled a new connection, and so has seen what happened on earlier ones."""
        for _ in range(2):
            assert send(self.port, "GET", "/nowhere").status in (401, 404)

    def billed(self, customer: str) -> int:
        return sum(period["used"] for period in self.cluster.call("usage/get", policy="monthly", key=customer)["usage"])

    def finish_refunds(self) -> None:
        """Waits for the refund of a new order. An earlier refund in the background would precede it."""
        later = Order(self.new_customer())
        assert self.run(later, "raise 404") == 404
        self.assert_billed(later.customer, 0)

    def assert_billed(self, customer: str, units: int) -> None:
        """Waits for the refunds that are due. The last test checks each bill again."""
        if self.billed(customer) != units:
            until(f"{customer} is billed {units} or less", lambda: self.billed(customer) <= units)
            assert self.billed(customer) == units
        self.expected[customer] = units
