"""Tests reports and prices with real Envoy, which must be on the PATH. `run` installs it.

Asks and reports reach different gateways, so nothing that one gateway remembers can help.
"""

import argparse
import contextlib
import json
import shlex
import shutil
import signal
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from check import expect
from deployment import COMMANDS, HOST, TIMEOUT_SECONDS, Deployment, Failure, replace_words, send, wait_for_status

FILES = Path(__file__).resolve().with_name("cost-files")
REFUSALS = 100


class Echo(BaseHTTPRequestHandler):
    """Answers with the status and the count of tokens that the request asks for."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response(int(self.headers.get("status", 200)))
        if tokens := self.headers.get("uses"):
            self.send_header("X-Tokens", tokens)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


def start(deployment: Deployment, application_port: int) -> None:
    directory = deployment.directory
    shutil.copy(FILES / "policies.toml", directory)
    (directory / "rules.toml").write_text('[[rule]]\npolicy = "wallet"\n')
    deployment.start_cluster()
    deployment.start_gateways({"RUNTIME_ROOT": str(FILES)})
    ports = {"8000": deployment.proxy_ports[0], "3000": application_port}
    ports.update(zip(["8081", "8082"], deployment.grpc_ports))
    (directory / "envoy").mkdir()
    text = replace_words((FILES / "envoy.yaml").read_text(), {old: str(new) for old, new in ports.items()})
    (directory / "envoy" / "envoy.yaml").write_text(text)
    deployment.spawn("envoy", shlex.split(COMMANDS["envoy"]), {})
    for port in deployment.http_ports:
        wait_for_status(port, "/healthcheck", 200)
    wait_for_status(deployment.proxy_ports[0], "/", 200)


def reports(deployment: Deployment) -> int:
    """Returns the number of calls that the second gateway has answered."""
    with urllib.request.urlopen(f"http://{HOST}:{deployment.debug_ports[1]}/metrics") as response:
        lines: list[str] = response.read().decode().splitlines()
    return sum(int(line.split()[-1]) for line in lines if line.startswith("ratelimit_service_total_requests"))


def reported(deployment: Deployment, headers: Mapping[str, str]) -> int:
    """Sends a request, and returns its status once its report has been counted."""
    before, deadline = reports(deployment), time.monotonic() + TIMEOUT_SECONDS
    status = send(deployment.proxy_ports[0], "GET", "/", headers).status
    while reports(deployment) == before:
        if time.monotonic() > deadline:
            raise Failure(f"Envoy has not reported the request with {headers}")
        time.sleep(0.002)
    return status


def total(deployment: Deployment, policy: str, key: str) -> int:
    usage = json.loads(deployment.quorate("usage", "get", policy, key, "--output=json"))["usage"]
    return sum(period["used"] for period in usage)


def balance(deployment: Deployment, policy: str, key: str) -> int:
    return int(json.loads(deployment.quorate("credits", "get", policy, key, "--output=json"))["balance"])


def tokens_from_the_filter_state_stop_a_caller(deployment: Deployment) -> None:
    for rule in ["tokens", "unit_tokens"]:
        statuses = [reported(deployment, {rule: "acme", "uses": "300"}) for _ in range(4 + REFUSALS)]
        expect(f"statuses under {rule}", statuses, [200] * 4 + [429] * REFUSALS)
    expect(
        "total and balance", (total(deployment, "tokens", "acme"), balance(deployment, "tokens", "acme")), (1200, -200)
    )


def failed_sign_ins_stop_a_caller(deployment: Deployment) -> None:
    # With a unit, a cost of 0 is denied only past the limit, as by envoyproxy/ratelimit.
    for rule, failures in [("failures", 5), ("unit_failures", 6)]:
        successes = [send(deployment.proxy_ports[0], "GET", "/", {rule: "ann"}).status for _ in range(10)]
        statuses = [reported(deployment, {rule: "ann", "status": "401"}) for _ in range(failures + REFUSALS)]
        expect(f"statuses under {rule}", successes + statuses, [200] * 10 + [401] * failures + [429] * REFUSALS)
    expect("total", total(deployment, "failures", "ann"), 5)


def free_routes_stay_free_while_prices_are_denied(deployment: Deployment) -> None:
    def buy(price: int) -> int:
        return send(deployment.proxy_ports[0], "GET", "/", {"wallet": "acme", "price": str(price)}).status

    deployment.quorate("credits", "add", "wallet", "acme", "40", "--id", "pack")
    expect("statuses", [(buy(100), buy(0)) for _ in range(REFUSALS)], [(429, 200)] * REFUSALS)
    expect("statuses", [buy(price) for price in [15, 15, 15, 0, 10, 0]], [200, 200, 429, 200, 200, 429])
    expect("total and balance", (total(deployment, "wallet", "acme"), balance(deployment, "wallet", "acme")), (40, 0))


STEPS = [
    tokens_from_the_filter_state_stop_a_caller,
    failed_sign_ins_stop_a_caller,
    free_routes_stay_free_while_prices_are_denied,
]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory of quorated, quorate and quorate-gateway")
    parser.add_argument("--port", type=int, default=24000, help="the first of twelve free ports (24000)")
    options = parser.parse_args()
    # Exit through the cleanup, which stops the processes.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-costs-")))
        deployment = Deployment(options.binaries.resolve(), directory, options.port, stack.callback)
        application = ThreadingHTTPServer((HOST, 0), Echo)
        threading.Thread(target=application.serve_forever, daemon=True).start()
        try:
            start(deployment, application.server_port)
            for step in STEPS:
                step(deployment)
                print(f"ok envoy: {step.__name__.replace('_', ' ')}", flush=True)
        except (Failure, OSError) as error:
            print(f"FAILED: {error}", *deployment.log_tails(), sep="\n")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
