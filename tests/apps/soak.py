"""Sends light traffic to every right set-up, with its policies and deadlines as shipped, through a rolling restart.

It fails if an application warns about its set-up, or gives a status that no fallback explains. Fallbacks are only
reported, because a busy machine misses the default deadline.
"""

import argparse
import contextlib
import itertools
import random
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from alerts import DEGRADED, total
from application import FALLBACK, Application, warnings_of
from callers import ORIGIN, PREFLIGHT, PROXY
from frameworks import FRAMEWORKS
from sites import Site, policy_file

MAX_SECONDS = 86_400
PAUSE_SECONDS = 0.2
STATUSES = {200, 204, 401, 404, 429, 503}


def visit(app: Application, stop: threading.Event) -> Counter[int]:
    statuses = Counter[int]()
    for kind in itertools.cycle(["user", "visitor", "search", "probe", "preflight", "wrong token", "no route"]):
        if stop.wait(PAUSE_SECONDS):
            break
        host, user = random.randrange(1, 250), random.randrange(1000)
        # Callers connect directly, or through the proxy by IPv4 or IPv6.
        caller = random.choice([None, f"198.18.0.{host}", f"2001:db8:0:{host}::1"])
        source, headers = (PROXY, {"X-Forwarded-For": caller}) if caller else (f"127.1.0.{host}", {})
        headers["Origin"] = ORIGIN
        if kind == "preflight":
            answer = app.send("/me", source, None, headers | PREFLIGHT, "OPTIONS")
        else:
            path = {"search": "/search", "probe": "/health", "no route": "/nowhere"}.get(kind, "/items")
            tokens: dict[str, int | str] = {"user": user, "search": user, "wrong token": "wrong"}
            answer = app.send(path, source, tokens.get(kind), headers)
        statuses[answer.status] += 1
    return statuses


def soak(site: Site, seconds: int) -> dict[str, Counter[int]]:
    stop, end = threading.Event(), time.monotonic() + seconds
    with ThreadPoolExecutor(1) as pool:
        traffic = pool.submit(site.each, lambda app: visit(app, stop))
        try:
            time.sleep(seconds / 2)
            site.cluster.restart_each_node()
            print("restarted each node", flush=True)
            time.sleep(max(end - time.monotonic(), 1))
        finally:
            stop.set()
        return traffic.result()


def report(name: str, warnings: list[str]) -> bool:
    """Prints the warnings that are not about fallbacks, and returns True if there are none."""
    others = [line for line in warnings if FALLBACK not in line]
    print(f"{name}: {len(others)} warnings about the set-up, {len(warnings) - len(others)} about fallbacks")
    for line in others[:10]:
        print(f"    {line}")
    return not others


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--soak", type=int, required=True, metavar="SECONDS", help="the duration")
    parser.add_argument("--framework", action="append", choices=FRAMEWORKS, help="only this framework; repeatable")
    options = parser.parse_args()
    if not 1 <= options.soak <= MAX_SECONDS:
        parser.error(f"--soak must be from 1 to {MAX_SECONDS}")
    # Exit through the cleanup, which stops the processes.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-apps-")))
        site = Site(directory, stack, options.framework or list(FRAMEWORKS)).open(policy_file(), None, gateways=3)
        passed = []
        for name, statuses in soak(site, options.soak).items():
            app = site.apps[name]
            passed += [report(name, app.warnings()), set(statuses) <= STATUSES, statuses[200] > 0]
            fallbacks = total(app.metrics(), DEGRADED)
            print(f"    statuses {dict(sorted(statuses.items()))}; {fallbacks:.0f} limits decided by a fallback")
        for number, gateway in enumerate(site.cluster.gateways):
            passed.append(report(f"gateway {number}", warnings_of(gateway)))
    print("passed" if all(passed) else "FAILED")
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
