"""Tests deploy/proxies/llm with real Envoy, which must be on the PATH. `run` installs it."""

import argparse
import contextlib
import http.client
import json
import shlex
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from check import expect
from deployment import (
    COMMANDS,
    HOST,
    SHIPPED,
    TIMEOUT_SECONDS,
    Deployment,
    Failure,
    replace_words,
    send,
    wait_for_status,
)

BUDGET, ESTIMATE = 1000, 200


class Model(ThreadingHTTPServer):
    """Answers as a language model's API does, with the response that the request asks for, once `may_answer` is set."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__((HOST, 0), Completion)
        self.may_answer = threading.Event()


class Completion(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Model

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.may_answer.wait(TIMEOUT_SECONDS)
        self.send_response(request["status"])
        self.send_header("Content-Type", f"{request['kind']}; charset=utf-8")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for chunk in request["chunks"]:
            self.wfile.write(f"{len(chunk):x}\r\n{chunk}\r\n".encode())
        if request["ends"]:
            self.wfile.write(b"0\r\n\r\n")

    def log_message(self, format: str, *args: object) -> None:
        pass


def start(deployment: Deployment, model: Model) -> None:
    """Runs the shipped files, with other ports and smaller numbers."""
    shipped, directory = SHIPPED / "llm", deployment.directory
    policies = (shipped / "policies.toml").read_text().replace("100_000", str(BUDGET))
    (directory / "policies.toml").write_text(policies.replace('"day"', '"year"'))
    (directory / "rules.toml").write_text('[[rule]]\npolicy = "llm-daily"\n')
    (directory / "ratelimit" / "config").mkdir(parents=True)
    rules = (shipped / "ratelimit" / "config" / "llm.yaml").read_text().replace("4000", str(ESTIMATE))
    (directory / "ratelimit" / "config" / "llm.yaml").write_text(rules)
    deployment.start_cluster()
    deployment.start_gateways({"RUNTIME_ROOT": str(directory / "ratelimit")})
    for number, port in enumerate(deployment.proxy_ports):
        ports = {"8000": port, "8081": deployment.grpc_ports[number], "3000": model.server_port}
        changes = {"timeout: 2s": "timeout: 30s", "4000": str(ESTIMATE)}
        changes.update({old: str(new) for old, new in ports.items()})
        (directory / f"envoy-{number}").mkdir()
        text = replace_words((shipped / "envoy.yaml").read_text(), changes)
        (directory / f"envoy-{number}" / "envoy.yaml").write_text(text)
        deployment.spawn(f"envoy-{number}", shlex.split(COMMANDS["envoy"]), {})
        wait_for_status(deployment.http_ports[number], "/healthcheck", 200)
        wait_for_status(port, "/", 401)


def whole(body: object, status: int = 200) -> dict[str, object]:
    return {"status": status, "kind": "application/json", "chunks": [json.dumps(body)], "ends": True}


def streamed(*events: object) -> dict[str, object]:
    chunks = [f"data: {event if isinstance(event, str) else json.dumps(event)}\n\n" for event in events]
    return {"status": 200, "kind": "text/event-stream", "chunks": chunks, "ends": True}


def ask(port: int, tenant: str, response: dict[str, object]) -> int:
    return send(port, "POST", "/v1/chat/completions", {"X-Tenant": tenant}, body=json.dumps(response).encode()).status


def complete(port: int, tenant: str, tokens: int | None, stream: bool = False) -> int:
    first = {"choices": [{"delta": {"content": "Hello"}}], "usage": None}
    last = {"usage": None if tokens is None else {"total_tokens": tokens}}
    return ask(port, tenant, streamed(first, last, "[DONE]") if stream else whole(last))


def hang_up_after(port: int, tenant: str, events: list[object]) -> None:
    """Reads `events` from a stream that never ends."""
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("POST", "/", json.dumps({**streamed(*events), "ends": False}), {"X-Tenant": tenant})
        response = connection.getresponse()
        for _ in range(2 * len(events)):
            response.readline()


def expect_used(deployment: Deployment, tenant: str, expected: int) -> None:
    """Waits for the settlements, which follow the responses."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        state = json.loads(deployment.quorate_until_ok("peek", "llm-daily", tenant, "--cost=0", "--output=json"))
        used = BUDGET - state["limits"][0]["remaining"]
        if used == expected or time.monotonic() > deadline:
            return expect(f"tokens of {tenant}", used, expected)
        time.sleep(0.05)


def admit_five_of_twenty(deployment: Deployment, model: Model, tenant: str, midway: Callable[[], None]) -> None:
    """Calls `midway` once the others are denied, and before the model answers."""
    model.may_answer.clear()
    with ThreadPoolExecutor(20) as pool:
        calls = [pool.submit(complete, deployment.proxy_ports[n % 2], tenant, 30, n % 4 < 2) for n in range(20)]
        for number, _ in enumerate(as_completed(calls), 1):
            if number == 15:
                midway()
                model.may_answer.set()
    expect("statuses", Counter(call.result() for call in calls), {200: 5, 429: 15})
    expect_used(deployment, tenant, 5 * 30)


def parallel_requests_cannot_overspend(deployment: Deployment, model: Model) -> None:
    admit_five_of_twenty(deployment, model, "parallel", lambda: expect_used(deployment, "parallel", BUDGET))


def responses_settle_at_their_true_counts(deployment: Deployment, _: Model) -> None:
    for stream in (False, True):
        tenant, used = f"stream-{stream}", 0
        for tokens in (None, 37, 0, 450):
            expect("status", complete(deployment.proxy_ports[0], tenant, tokens, stream), 200)
            used += ESTIMATE if tokens is None else tokens
            expect_used(deployment, tenant, used)


def counts_are_read_in_each_format(deployment: Deployment, _: Model) -> None:
    parts = {"input_tokens": 30, "output_tokens": 7}
    cached = {"input_tokens": 5, "cache_creation_input_tokens": 10, "cache_read_input_tokens": 15, "output_tokens": 1}
    responses = {
        "parts": whole({"usage": parts}),
        "parts-and-total": whole({"usage": {**parts, "total_tokens": 37}}),
        "nested": streamed({"response": {"usage": None}}, {"response": {"usage": parts}}),
        "large": streamed({"response": {"output": "x" * 300_000, "usage": {"total_tokens": 37}}}),
        "split": streamed({"message": {"usage": cached}}, {"usage": {"input_tokens": None, "output_tokens": 7}}),
        "failed": whole({"usage": parts}, 500),
    }
    for tenant, response in responses.items():
        expect("status", ask(deployment.proxy_ports[0], tenant, response), response["status"])
        expect_used(deployment, tenant, 37)


def refusals_are_free_but_timeouts_are_not(deployment: Deployment, _: Model) -> None:
    for status in (504, 400, 429, 500, 503):
        expect("status", ask(deployment.proxy_ports[0], "refused", whole({"error": "busy"}, status)), status)
        expect_used(deployment, "refused", ESTIMATE)


def only_a_final_count_lowers_the_charge_of_a_cut_stream(deployment: Deployment, _: Model) -> None:
    running = {"usage": {"total_tokens": 3}}
    streams: list[tuple[list[object], int]] = [
        ([running, {"text": "\ndata: [DONE]"}], ESTIMATE),
        ([running, {"usage": {"total_tokens": 450}}], 450),
        ([running, "[DONE]"], 3),
        ([running, {"type": "message_stop"}], 3),
        ([{"type": "response.completed", "response": running}], 3),
    ]
    used = 0
    for events, cost in streams:
        hang_up_after(deployment.proxy_ports[0], "cut", events)
        used += cost
        expect_used(deployment, "cut", used)


def settlements_outlast_the_death_of_a_leader(deployment: Deployment, model: Model) -> None:
    admit_five_of_twenty(deployment, model, "failover", deployment.busiest_node().kill)


STEPS = [
    parallel_requests_cannot_overspend,
    responses_settle_at_their_true_counts,
    counts_are_read_in_each_format,
    refusals_are_free_but_timeouts_are_not,
    only_a_final_count_lowers_the_charge_of_a_cut_stream,
    settlements_outlast_the_death_of_a_leader,
]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory of quorated, quorate and quorate-gateway")
    parser.add_argument("--port", type=int, default=24000, help="the first of twelve free ports (24000)")
    options = parser.parse_args()
    # Exit through the cleanup, which stops the processes.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-tokens-")))
        deployment, model = Deployment(options.binaries.resolve(), directory, options.port, stack.callback), Model()
        threading.Thread(target=model.serve_forever, daemon=True).start()
        try:
            start(deployment, model)
            for step in STEPS:
                step(deployment, model)
                print(f"ok envoy: {step.__name__.replace('_', ' ')}", flush=True)
        except (Failure, OSError) as error:
            print(f"FAILED: {error}", *deployment.log_tails(), sep="\n")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
