"""Sends seeded random calls to two gateways and to another rate limit service, and compares their answers.

Start the other service on the rules in differential-files, with the same variables as --set names. This program starts
its own cluster and gateways, and picks one of them for each call. After a difference that differences.py lists, it goes
on with fresh keys.
"""

import argparse
import contextlib
import importlib
import random
import secrets
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from deployment import HOST, TIMEOUT_SECONDS, Deployment, wait_for_status
from differences import Answer, Call, Descriptor, History, Status, Unlisted

grpc = importlib.import_module("grpc")
rls = importlib.import_module("envoy.service.ratelimit.v3.rls_pb2")
service = importlib.import_module("envoy.service.ratelimit.v3.rls_pb2_grpc")

RULES = Path(__file__).resolve().with_name("differential-files") / "config" / "rules.yaml"
# The descriptors, with `#` for the text that makes them fresh, and the unit of the rule that each matches.
TEMPLATES = {
    "user=#": "DAY",
    "user=vip-#": "HOUR",
    "user=staff-#": "DAY",
    "paid=#": None,
    "trial=#": "DAY",
    "team=#": "MINUTE",
    "team=#,path=/a": "DAY",
    "team=#,path=/files/a": "HOUR",
    "team=#,path=/files/b": "HOUR",
    "team=#,path=/closed": "DAY",
    "team=#,pool=small": "HOUR",
    "team=#,pool=large": "MONTH",
    "team=#,pool=new": "DAY",
    "team=#,path=/a,deeper=x": "DAY",
    "unknown=#": "DAY",
}
WITHOUT_RULE = ["team=#,path=/a,deeper=x", "unknown=#"]
# The field `is_negative_hits`, which the protocol's Python package lacks.
NEGATIVE_HITS = b"\x20\x01"
CALLS_PER_SET = 30
CALLERS = 8


class Service:
    def __init__(self, address: str) -> None:
        self.stub = service.RateLimitServiceStub(grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]))

    def ask(self, call: Call) -> tuple[Answer, list[int]]:
        """Returns the answer, and the seconds until each status's reset."""
        request = rls.RateLimitRequest(domain="differential", hits_addend=call.cost)
        for descriptor in call.descriptors:
            sent = request.descriptors.add(entries=[{"key": key, "value": value} for key, value in descriptor.entries])
            if descriptor.own_cost is not None:
                sent.hits_addend.value = descriptor.own_cost
            if descriptor.own_limit:
                sent.limit.requests_per_unit, sent.limit.unit = descriptor.own_limit
            if descriptor.is_negative:
                sent.MergeFromString(NEGATIVE_HITS)
        response = self.stub.ShouldRateLimit(request, timeout=TIMEOUT_SECONDS)
        headers = tuple((one.key, one.value) for one in response.response_headers_to_add if "Reset" not in one.key)
        answer = Answer(response.overall_code == response.OVER_LIMIT, tuple(map(status, response.statuses)), headers)
        return answer, [one.duration_until_reset.seconds for one in response.statuses]

    def has_negative_hits(self) -> bool:
        descriptor = Descriptor((("user", secrets.token_hex()),), "", 1, is_negative=True)
        found = self.ask(Call((descriptor,)))[0].statuses[0]
        if found.limit is None:
            sys.exit(f"a service lacks the rules in {RULES}")
        return found.remaining == found.limit[0]


def status(one: Any) -> Status:
    limit = one.current_limit
    described = (limit.requests_per_unit, limit.unit, limit.name) if one.HasField("current_limit") else None
    return Status(one.code == rls.RateLimitResponse.OVER_LIMIT, described, one.limit_remaining)


def random_cost(source: random.Random) -> int:
    return source.choices([1, source.randint(2, 6), source.randint(7, 70), 2**32 - 1], [30, 55, 14, 1])[0]


class Comparison:
    def __init__(self, options: argparse.Namespace, gateways: list[Service]) -> None:
        self.options, self.gateways, self.peer = options, gateways, Service(options.peer)
        self.peer_has_negative_hits = self.peer.has_negative_hits()
        # An exact match is out of reach if the peer does not know them.
        self.sends_negative_hits = self.peer_has_negative_hits or not options.reports
        self.run = secrets.token_hex(4)

    def descriptor(self, source: random.Random, template: str, fresh: str) -> Descriptor:
        entries = tuple((key, value) for key, _, value in (one.partition("=") for one in template.split(",")))
        own_cost = source.choices([None, 0, random_cost(source), 10**15], [400, 250, 349, 1])[0]
        is_negative = bool(own_cost) and source.random() < 0.04 and self.sends_negative_hits
        own_limit = None
        # Without a rule, only the setting could declare reports.
        if source.random() < 0.1 and not (template in WITHOUT_RULE and self.options.reports == "rules"):
            own_limit = source.choice([0, 5, 25, 100]), source.choice([TEMPLATES[template] or "YEAR", "YEAR"])
        counter = "files" if "/files/" in template and not own_limit else template
        entries = tuple((key, value.replace("#", fresh)) for key, value in entries)
        return Descriptor(entries, counter, own_cost, is_negative, own_limit)

    def compare(self, number: int) -> Counter[str]:
        """Sends calls for one fresh set of keys, until the first difference."""
        source, counts = random.Random(f"{self.options.seed}/{number}"), Counter[str]()
        templates = source.sample(list(TEMPLATES), source.randint(1, 5))
        history, log = History(bool(self.options.reports), self.peer_has_negative_hits), []
        # The services' minutes do not end at the same instant.
        if (second := (time.time() + 1) % 60) < 2:
            time.sleep(2 - second)
        minute = time.time() // 60
        for _ in range(CALLS_PER_SET):
            chosen = source.choices(templates, k=source.choices([1, 2, 3, 4, 20], [50, 25, 15, 9, 1])[0])
            descriptors = tuple(self.descriptor(source, template, f"{self.run}-{number}") for template in chosen)
            call, start = Call(descriptors, source.choice([0, random_cost(source)])), time.monotonic()
            (ours, our_resets), (theirs, their_resets) = source.choice(self.gateways).ask(call), self.peer.ask(call)
            if (time.time() + 1) // 60 != minute:
                break
            log.append(f"{call}\n  gateway: {ours}\n  peer:    {theirs}")
            counts.update({"calls": 1, "denials": int(theirs.is_denied)})
            try:
                causes = history.explain(call, ours, theirs)
                slack = 1 + time.monotonic() - start
                if any(abs(our - their) > slack for our, their in zip(our_resets, their_resets)):
                    raise Unlisted(f"the resets are {our_resets} and {their_resets}")
            except Unlisted as difference:
                raise Unlisted("\n".join([*log, f"set {number} of seed {self.options.seed}: {difference}"])) from None
            if causes:
                return counts + Counter(f"listed: {cause}" for cause in causes)
        return counts


def start_gateways(deployment: Deployment, options: argparse.Namespace) -> list[Service]:
    rules = RULES.read_text()
    variables = {"RUNTIME_ROOT": str(deployment.directory), "QUORATE_GATEWAY_RETRY_AFTER": "false"}
    variables.update(setting.split("=", 1) for setting in options.set)
    if options.reports == "rules":
        rules = rules.replace("rate_limit: {", "rate_limit: {past_use: true, ")
    elif options.reports == "setting":
        variables["QUORATE_GATEWAY_PAST_USE"] = "true"
    (deployment.directory / "config").mkdir()
    (deployment.directory / "config" / RULES.name).write_text(rules)
    deployment.start_cluster()
    deployment.start_gateways(variables)
    for port in deployment.http_ports:
        wait_for_status(port, "/healthcheck", 200)
    return [Service(f"{HOST}:{port}") for port in deployment.grpc_ports]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory of quorated, quorate and quorate-gateway")
    parser.add_argument("peer", help="the other service's gRPC address, as host:port")
    parser.add_argument("--calls", type=int, default=100_000, help="the number of calls to compare (100,000)")
    parser.add_argument("--seed", type=int, default=1, help="selects the calls (1)")
    parser.add_argument("--reports", choices=["rules", "setting"], help="declare reports, which allows no difference")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a variable of the gateway")
    parser.add_argument("--port", type=int, default=24000, help="the first of twelve free ports (24000)")
    options = parser.parse_args()
    # Exit through the cleanup, which stops the processes.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-differential-")))
        deployment = Deployment(options.binaries.resolve(), directory, options.port, stack.callback)
        comparison = Comparison(options, start_gateways(deployment, options))
        pool, counts = stack.enter_context(ThreadPoolExecutor(CALLERS)), Counter[str]()
        try:
            while counts["calls"] < options.calls:
                sets = range(counts["sets of keys"], counts["sets of keys"] + 8 * CALLERS)
                counts = sum(pool.map(comparison.compare, sets), counts + Counter({"sets of keys": len(sets)}))
        except Unlisted as difference:
            print(f"FAILED after {counts['calls']} calls:\n{difference}")
            return 1
    if not comparison.sends_negative_hits:
        print("the peer has no negative hits, so none were sent")
    print(*(f"{name}: {count:,}" for name, count in counts.items()), "unlisted differences: 0", sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
