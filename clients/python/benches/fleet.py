"""Eight processes share one model's budget, as in docs/recipes/llm-tokens.md, while the budget's leader is killed.

They call a local mock through the `openai` package. The mock enforces its own limits. The run fails if it refuses a call,
if less than 90% of its tokens are used, or if an interactive call is denied.
"""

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
"""


class Bucket:
    def __init__(self, rate: int) -> None:
        self.rate, self.level, self.time = rate, float(rate * BURST_SECONDS), time.monotonic()

    def has(self, units: int) -> bool:
        now = time.monotonic()
        self.level, self.time = min(self.level + (now - self.time) * self.rate, self.rate * BURST_SECONDS), now
        return self.level >= units


class Model(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Completion)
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

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        tokens = PROMPT_TOKENS + random.randint(1, request["max_tokens"])
        is_allowed = self.server.take(tokens)
        time.sleep(random.uniform(0.05, 0.3))
        body = json.dumps({"choices": [], "usage": {"total_tokens": tokens}}).encode()
        self.send_response(200 if is_allowed else 429)
        for name, value in (("Content-Type", "application/json"), ("Content-Length", len(body)), ("Retry-After", 1)):
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


def work(endpoints: str, port: int, ready: threading.Barrier, is_batch: bool) -> Counter[str]:
    limiter = quorate.Client(endpoints, timeout=10)
    model = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="none", max_retries=0).chat.completions
    kind, leave = ("batch", "30%") if is_batch else ("interactive", None)
    counts: Counter[str] = Counter()
    ready.wait()
    start = time.time()
    while (left := start + SECONDS - time.time()) > 0.5:
        began, estimate = time.time(), random.choice([200, 1000, 4000]) if is_batch else INTERACTIVE_TOKENS
        limits = [Limit("requests", "a", fixed=True, leave=leave), Limit("tokens", "a", estimate, leave=leave)]
        try:
            with limiter.reserve_all(limits, wait=left if is_batch else None) as reservation:
                try:
                    response = model.create(
                        model="a", messages=[{"role": "user", "content": "Hello"}], max_tokens=estimate - PROMPT_TOKENS
                    )
                except openai.RateLimitError as error:
                    limiter.block("requests", "a", float(error.response.headers["retry-after"]))
                    reservation.settle(0)
                else:
                    reservation.settle(response.usage.total_tokens if response.usage else estimate)
                    counts[f"{kind} calls"] += 1
        except quorate.RateLimited:
            # A batch call is denied only when the run ends.
            counts[f"{kind} denials"] += 1
        if not is_batch:
            time.sleep(max(0, began + INTERACTIVE_INTERVAL_SECONDS - time.time()))
    return counts


def main() -> int:
    with dev_cluster(24300, POLICIES) as cluster, Model() as model:
        threading.Thread(target=model.serve_forever, daemon=True).start()
        kinds, processes = [True] * BATCH_WORKERS + [False] * INTERACTIVE_WORKERS, multiprocessing.get_context("spawn")
        with processes.Manager() as manager, processes.Pool(len(kinds)) as pool:
            ready = manager.Barrier(len(kinds) + 1, timeout=SECONDS)
            jobs = [(cluster.endpoints, model.server_port, ready, is_batch) for is_batch in kinds]
            results = pool.starmap_async(work, jobs, chunksize=1)
            ready.wait()
            time.sleep(SECONDS / 2)
            os.kill(cluster.leader_of("a"), signal.SIGKILL)
            counts = sum(results.get(), Counter[str]())
    share = model.used / (TOKENS_PER_SECOND * (SECONDS + BURST_SECONDS))
    print(f"{share:.1%} of the tokens used, {model.refused} calls refused, {dict(counts)}")
    return int(share < 0.9 or model.refused > 0 or counts["interactive denials"] > 0)


if __name__ == "__main__":
    sys.exit(main())
