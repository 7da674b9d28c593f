"""The callers of a watched cluster: every role through every client, strangers, and services with a fault."""

import contextlib
import http.client
import json
import os
import socket
import ssl
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

import quorate
from watched import DEADLINE_SECONDS, HERE, Failure, Watched

Callers = dict[str, Callable[[], object]]

CHECKERS = {"client", "operator", "admin"}
SELLERS = {"billing", "operator", "admin"}
COMMANDS = {
    "client": "check api cli",
    "billing": "credits add monthly cli 5 --id lot",
    "viewer": "top --interval 100ms -o json",
    "operator": "override set api cli --capacity 2000",
    "admin": "token ls",
    "backup": "snapshot save next.backup --force",
}


class Tally:
    """Counts each caller's rounds of calls, and its errors."""

    def __init__(self) -> None:
        self.rounds = Counter[str]()
        self.errors = Counter[str]()


@contextlib.contextmanager
def calling(callers: Callers, pause: float) -> Iterator[Tally]:
    """Runs each caller on a thread of its own, again and again, with `pause` seconds in between."""
    stop, tally = threading.Event(), Tally()

    def repeat(name: str, delay: float) -> None:
        while not stop.wait(delay):
            try:
                callers[name]()
            except Exception as error:  # noqa: BLE001 - Any error must reach the report.
                tally.errors[f"{name}: {error!r}"] += 1
            tally.rounds[name] += 1
            delay = pause

    starts = [(name, pause * nth / len(callers)) for nth, name in enumerate(callers)]
    threads = [threading.Thread(target=repeat, args=start) for start in starts]
    for thread in threads:
        thread.start()
    try:
        yield tally
    finally:
        stop.set()
        for thread in threads:
            thread.join()


class Http:
    """Calls the HTTP API, over a new connection for each call."""

    def __init__(self, address: str, token: str) -> None:
        self.address, self.token = address, token
        self.context = ssl.create_default_context(cafile="certs/ca.crt")

    def post(self, route: str, expected: tuple[int, ...] = (200,), **body: object) -> None:
        connection = http.client.HTTPSConnection(self.address, timeout=3 * DEADLINE_SECONDS, context=self.context)
        with contextlib.closing(connection):
            connection.request("POST", route, json.dumps(body), {"Authorization": f"Bearer {self.token}"})
            response = connection.getresponse()
            text = response.read()
        if response.status not in expected:
            raise Failure(f"{route} answered {response.status}: {text!r}")

    def act(self, role: str) -> None:
        if role != "client":
            self.post("/v1/usage/get", policy="monthly", key="http")
        if role == "viewer":
            self.post("/v1/peek", policy="api", key="http")
        if role in SELLERS:
            self.post("/v1/credits/add", policy="monthly", key="http", units=5, id="lot")
        if role in CHECKERS:
            self.post("/v1/check", policy="api", key="http")
            self.post("/v1/check", (200, 429), policy="scarce", key="http", cost=5)

    def ask_as_envoy(self) -> None:
        descriptors = [{"entries": [{"key": policy, "value": "envoy"}]} for policy in ("escrowed", "leased")]
        for descriptor in descriptors:
            self.post("/json", domain="load", descriptors=[descriptor])


class Node:
    """Drives the Node package, in one process for all callers."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        env = os.environ | {"NODE_EXTRA_CA_CERTS": "certs/ca.crt"}
        command = ["node", str(HERE / "caller.js")]
        self.process = subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        self.lock = threading.Lock()

    def act(self, role: str, address: str, token: str) -> None:
        assert self.process.stdin and self.process.stdout
        with self.lock:
            print(role, f"https://{address}", token, file=self.process.stdin, flush=True)
            answer = self.process.stdout.readline().strip()
        if answer != "ok":
            raise Failure(answer or "node has ended")


def python_client(cluster: Watched, *, token: str | None = None, certificate: str | None = None) -> quorate.Client:
    client = quorate.Client(
        cluster.endpoints,
        timeout=DEADLINE_SECONDS,
        connect_timeout=DEADLINE_SECONDS,
        tls_ca="certs/ca.crt",
        tls_cert=certificate and f"certs/{certificate}.crt",
        tls_key=certificate and f"certs/{certificate}.key",
        token=token,
    )
    cluster.stack.callback(client.close)
    return client


def act_in_python(client: quorate.Client, role: str) -> None:
    if role != "client":
        client.usage("monthly", "python")
    if role == "viewer":
        client.peek("api", "python")
    if role in SELLERS:
        client.add_credits("monthly", "python", 5, id="lot")
    if role in CHECKERS:
        client.reserve("monthly", "python", 2).settle(1)
        for policy in ("api", "escrowed", "leased"):
            if (decision := client.check(policy, "python")).degraded or not decision.allowed:
                raise Failure(repr(decision))


def expect_refusal(client: quorate.Client) -> None:
    with contextlib.suppress(quorate.ForbiddenError):
        raise Failure(f"not refused: {client.check('api', 'python')!r}")


def probe(addresses: list[str]) -> None:
    for address in addresses:
        host, port = address.split(":")
        socket.create_connection((host, int(port)), DEADLINE_SECONDS).close()


def healthy(cluster: Watched) -> Callers:
    """Returns callers whose calls all succeed. Only the CLI has a call for the role `backup`."""
    callers: Callers = {"Envoy's rules": Http(cluster.gateway, "").ask_as_envoy}
    node = Node(cluster.stack)
    for nth, (role, token) in enumerate(cluster.tokens.items()):
        callers[f"{role}, CLI"] = partial(cluster.cli, COMMANDS[role], role)
        if role == "backup":
            continue
        callers[f"{role}, Python"] = partial(act_in_python, python_client(cluster, token=token), role)
        for port, address in [("gateway", cluster.gateway), ("node", cluster.node_http[nth % len(cluster.nodes)])]:
            callers[f"{role}, HTTP to a {port}"] = partial(Http(address, token).act, role)
            callers[f"{role}, Node to a {port}"] = partial(node.act, role, address, token)
    return callers


def strangers(cluster: Watched) -> Callers:
    """Returns a TCP probe, and callers whose token has a real one's form and ID, but not its secret."""
    right = cluster.tokens["client"]
    wrong = right[:-8] + ("b" if right[-8] == "a" else "a") + right[-7:]
    callers: Callers = {
        "TCP probe": partial(probe, [*cluster.nodes, *cluster.node_http, cluster.gateway, cluster.gateway_grpc]),
        "wrong token, Python": partial(expect_refusal, python_client(cluster, token=wrong)),
    }
    for port, address in [("gateway", cluster.gateway), ("node", cluster.node_http[0])]:
        callers[f"wrong token, HTTP to a {port}"] = partial(
            Http(address, wrong).post, "/v1/check", (401,), policy="api", key="http"
        )
    return callers
