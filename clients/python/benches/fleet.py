"""Eight processes share one model's budget, as in docs/recipes/llm-tokens.md, while the budget's leader is killed.

They call a local mock through the `openai` package. The mock enforces its own limits. A scenario fails if the mock refuses
a call, if too little of its budget is charged, or if an interactive call is denied.
"""

import argparse
import asyncio
import contextlib
import json
import multiprocessing
import os
import random
import signal
import sys
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

import openai

import quorate
from quorate import Limit

sys.path.append(str(Path(__file__).parents[1] / "tests"))
from processes import dev_cluster

SECONDS = 60
BATCH_WORKERS, INTERACTIVE_WORKERS = 6, 2
# The mock's buckets hold ten seconds of their rates.
TOKENS_PER_SECOND, REQUESTS_PER_SECOND, BURST_SECONDS = 4000, 20, 10
PROMPT_TOKENS = 50
# Even at their `max_tokens`, the interactive calls take only 30% of the rate.
INTERACTIVE_TOKENS, INTERACTIVE_INTERVAL_SECONDS = 300, 0.5
POLICIES = f"""
[[policy]]
name = "requests"
algorithm = "token_bucket"
capacity = {REQUESTS_PER_SECOND * (BURST_SECONDS - 1)}
refill = "{REQUESTS_PER_SECOND}/s"

[[policy]]
name = "tokens"
algorithm = "token_bucket"
capacity = {TOKENS_PER_SECOND * BURST_SECONDS}
refill = "{TOKENS_PER_SECOND}/s"

# Never denies. It makes the cluster count the tokens that stay charged.
[[policy]]
name = "charged"
algorithm = "fixed_window"
align = "first_use"
limit = 1_000_000_000
window = "1d"
"""


class Scenario(NamedTuple):
    failed_share: float
    canceled_share: float
    least_charged_share: float


SCENARIOS = {"healthy": Scenario(0, 0, 0.9), "failing": Scenario(0.2, 0.1, 0.8)}


class Bucket:
    def __init__(self, rate: int) -> None:
        self.rate, self.level, self.time = rate, float(rate * BURST_SECONDS), time.monotonic()

    def has(self, units: int) -> bool:
        now = time.monotonic()
        self.level, self.time = min(self.level + (now - self.time) * self.rate, self.rate * BURST_SECONDS), now
        return self.level >= units


class Model(ThreadingHTTPServer):
    def __init__(self, failed_share: float) -> None:
        super().__init__(("127.0.0.1", 0), Completion)
        self.failed_share = failed_share
        self.requests, self.tokens = Bucket(REQUESTS_PER_SECOND), Bucket(TOKENS_PER_SECOND)
        self.lock, self.used, self.refused = threading.Lock(), 0, 0

    def take(self, tokens: int) -> bool:
        with self.lock:
            if not (self.requests.has(1) and self.tokens.has(tokens)):
                self.refused += 1
                return False
            self.requests.level -= 1
            self.tokens.level -= tokens
            self.used += tokens
            return True


class Completion(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Model

    def handle(self) -> None:
        # A canceled call closes its connection, even within its request.
        with contextlib.suppress(ConnectionError, json.JSONDecodeError):
            super().handle()

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        tokens = PROMPT_TOKENS + random.randint(1, request["max_tokens"])
        is_allowed = self.server.take(tokens)
        time.sleep(random.uniform(0.05, 0.3))
        body = json.dumps({"choices": [], "usage": {"total_tokens": tokens}}).encode()
        # A call that fails has still used its tokens.
        status = 500 if random.random() < self.server.failed_share else 200
        self.send_response(status if is_allowed else 429)
        for name, value in (("Content-Type", "application/json"), ("Content-Length", len(body)), ("Retry-After", 1)):
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


class Worker:
    def __init__(self, endpoints: str, port: int, is_batch: bool) -> None:
        self.limiter, self.is_batch = quorate.AsyncClient(endpoints, timeout=10), is_batch
        self.model = openai.AsyncOpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="none", max_retries=0)
        self.completions = self.model.chat.completions

    async def ask(self, wait: float | None, canceled_step: str | None) -> None:
        def start(step: str, cancel_within: float = 0) -> None:
            if step == canceled_step and (task := asyncio.current_task()):
                asyncio.get_running_loop().call_later(random.uniform(0, cancel_within), task.cancel)

        estimate, leave = (random.choice([200, 1000, 4000]), "30%") if self.is_batch else (INTERACTIVE_TOKENS, None)
        limits = [Limit("requests", "a", fixed=True, leave=leave), Limit("tokens", "a", estimate, leave=leave)]
        start("reserve")
        async with self.limiter.reserve_all([*limits, Limit("charged", "a", estimate)], wait=wait) as reservation:
            used = estimate
            try:
                start("call", cancel_within=0.05)
                response = await self.completions.create(
                    model="a", messages=[{"role": "user", "content": "Hello"}], max_tokens=estimate - PROMPT_TOKENS
                )
                if response.usage:
                    used = response.usage.total_tokens
            except openai.RateLimitError as error:
                used = 0
                pause = quorate.parse_retry_after(error.response.headers.get("retry-after"))
                await self.limiter.block("requests", "a", pause)
                raise
            finally:
                start("settle")
                await reservation.settle({"tokens": used, "charged": used})

    async def run(self, canceled_share: float) -> Counter[str]:
        kind, counts, end = "batch" if self.is_batch else "interactive", Counter[str](), time.time() + SECONDS
        async with self.limiter, self.model:
            while (left := end - time.time()) > 0.5:
                began = time.time()
                step = random.choice(["reserve", "call", "settle"]) if random.random() < canceled_share else None
                task = asyncio.create_task(self.ask(left if self.is_batch else None, step))
                await asyncio.wait([task])
                counts[f"{kind} calls"] += 1
                try:
                    task.result()
                except asyncio.CancelledError:
                    counts["canceled"] += 1
                except openai.APIStatusError:
                    counts["failed"] += 1
                except quorate.RateLimited:
                    # A batch call is denied only when the run ends.
                    counts[f"{kind} denials"] += 1
                    if self.is_batch:
                        await asyncio.sleep(0.1)
                if not self.is_batch:
                    await asyncio.sleep(began + INTERACTIVE_INTERVAL_SECONDS - time.time())
        return counts


def work(endpoints: str, port: int, ready: threading.Barrier, is_batch: bool, scenario: Scenario) -> Counter[str]:
    worker = Worker(endpoints, port, is_batch)
    ready.wait()
    return asyncio.run(worker.run(scenario.canceled_share))


def passes(name: str, port: int) -> bool:
    scenario = SCENARIOS[name]
    with dev_cluster(port, POLICIES) as cluster, Model(scenario.failed_share) as model:
        threading.Thread(target=model.serve_forever, daemon=True).start()
        kinds, processes = [True] * BATCH_WORKERS + [False] * INTERACTIVE_WORKERS, multiprocessing.get_context("spawn")
        with processes.Manager() as manager, processes.Pool(len(kinds)) as pool:
            ready = manager.Barrier(len(kinds) + 1, timeout=SECONDS)
            jobs = [(cluster.endpoints, model.server_port, ready, is_batch, scenario) for is_batch in kinds]
            results = pool.starmap_async(work, jobs, chunksize=1)
            ready.wait()
            time.sleep(SECONDS / 2)
            os.kill(cluster.leader_of("a"), signal.SIGKILL)
            counts = sum(results.get(), Counter[str]())
        with quorate.Client(cluster.endpoints, timeout=10) as client:
            charged = client.peek("charged", "a", 0).used
    budget = TOKENS_PER_SECOND * (SECONDS + BURST_SECONDS)
    shares = f"{charged / budget:.1%} of the tokens charged, {model.used / budget:.1%} used"
    print(f"{name}: {shares}, {model.refused} calls refused, {dict(counts)}")
    is_charged = charged >= max(model.used, scenario.least_charged_share * budget)
    is_exact = charged == model.used or scenario.failed_share + scenario.canceled_share > 0
    return is_charged and is_exact and model.refused == 0 and counts["interactive denials"] == 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scenario", choices=SCENARIOS, action="append", help="the default is all of them")
    parser.add_argument("--port", type=int, default=24300, help="the first of the nodes' three ports")
    arguments = parser.parse_args()
    failed = [name for name in arguments.scenario or SCENARIOS if not passes(name, arguments.port)]
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
