"""Sends checks through a release's gateway while a step runs, on either kind of Kubernetes."""

import json
import random
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Protocol

from common import Json, expect, passed, wait_for

LIMIT = 10
POLICY = f"""[[policy]]
name = "metered"
algorithm = "sliding_log"
limit = {LIMIT}
window = "1d"
on_unavailable = "fail_closed"
"""
CHECK_INTERVAL_SECONDS = 0.04
# A step's load stops by itself after about a quarter of an hour.
MAX_CHECKS = 20_000


class Gateway(Protocol):
    def status(self, path: str, body: Json | None = None, headers: Mapping[str, str] = {}) -> int: ...


class Site(Protocol):
    """A namespace in which the pods of a release named `quorate` run."""

    def try_helm(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]: ...

    def kubectl(self, *arguments: str, stdin: str = "") -> str: ...

    def get(self, *arguments: str) -> Json: ...

    def quorate(self, *arguments: str, stdin: str = "") -> str:
        """Runs the CLI in the first node's pod."""


class Connect(Protocol):
    def __call__(self) -> AbstractContextManager[Gateway]: ...


def wait_until_healthy(site: Site) -> None:
    for workload in ("statefulset/quorate", "deployment/quorate-gateway"):
        site.kubectl("rollout", "status", workload, "--timeout=5m")
    wait_for("a healthy cluster", lambda: site.quorate("cluster", "health"))


def node_ids(site: Site) -> list[int]:
    return sorted(node["id"] for node in json.loads(site.quorate("node", "ls", "--output=json"))["nodes"])


def identities(site: Site, kind: str, component: str) -> dict[str, str]:
    """Returns the UIDs of a component's pods or claims, by name."""
    found = site.get(kind, f"--selector=app.kubernetes.io/component={component}").get("items", [])
    return {each["metadata"]["name"]: each["metadata"]["uid"] for each in found}


class Load:
    """Checks that ask each key for about twice its limit, partly long after its first use."""

    def __init__(self, site: Site, connect: Connect, token: str) -> None:
        self.site, self.connect, self.headers = site, connect, {"Authorization": f"Bearer {token}"}
        self.asked, self.granted = Counter[int](), Counter[int]()
        site.quorate("policy", "apply", "--file=-", stdin=POLICY)

    def check(self, gateway: Gateway) -> int:
        newest = self.asked.total() // (2 * LIMIT)
        key = newest if random.random() < 0.7 else random.randint(0, newest)
        status = gateway.status("/v1/check", {"policy": "metered", "key": str(key)}, self.headers)
        self.asked[key] += 1
        self.granted[key] += status == 200
        return status

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Runs the load during a step that must fail no check, and that ends with a healthy cluster."""
        statuses, is_over, began = list[tuple[str, int]](), threading.Event(), time.monotonic()

        def send(gateway: Gateway) -> None:
            while len(statuses) < MAX_CHECKS and not is_over.wait(CHECK_INTERVAL_SECONDS):
                statuses.append((time.strftime("%T", time.gmtime()), self.check(gateway)))

        with self.connect() as gateway:
            thread = threading.Thread(target=send, args=[gateway])
            thread.start()
            try:
                yield
                wait_until_healthy(self.site)
                # Leaderships move back after the step itself.
                time.sleep(10)
                expect(thread.is_alive(), f"{name}: the load has ended early")
            finally:
                is_over.set()
                thread.join()
        failed = [status for status in statuses if status[1] not in (200, 429)]
        expect(not failed, f"{name}: {len(failed)} of {len(statuses)} checks failed (UTC, status): {failed[:40]}")
        wrong = {key: self.granted[key] for key, asked in self.asked.items() if self.granted[key] != min(asked, LIMIT)}
        expect(not wrong, f"{name}: these keys did not get exactly their limit: {wrong}")
        passed(f"{name}: {len(statuses)} checks in {time.monotonic() - began:.0f} s, none failed")
