#!/usr/bin/env python3
"""Starts deploy/compose.yaml from built programs, and injects faults while callers try to exceed their limits.

It needs Docker and Compose 2 or later, and pulls no image.
"""

import argparse
import os
import re
import shlex
import shutil
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

from common import (
    REPOSITORY,
    Failure,
    Server,
    attempt,
    built_image,
    expect,
    free_port,
    inspect,
    ip_address,
    passed,
    run,
    run_test,
    wait_for,
)

NODES = ("node1", "node2", "node3")
# The starter policy `login` allows 5 in 15 minutes, which is longer than the test takes.
POLICY, LIMIT, WINDOW_SECONDS = "login", 5, 900
CALLERS = 3
# This many new keys miss one of three shards with a probability of 2 in 100,000.
KEYS_FOR_ALL_SHARDS = 30


class Project:
    """The Compose project, under a name and on ports of its own."""

    def __init__(self, compose: list[str]) -> None:
        self.name = f"quorate-test-{os.getpid()}"
        self.network = f"{self.name}_default"
        self.gateway = Server("127.0.0.1", free_port())
        self.command = [*compose, "--project-name", self.name, "--file", str(REPOSITORY / "deploy/compose.yaml")]
        self.env = {
            "QUORATE_IMAGE": self.name,
            "QUORATE_HTTP_PORT": str(self.gateway.port),
            "QUORATE_GRPC_PORT": str(free_port()),
        }

    def compose(self, *arguments: str) -> str:
        return run(*self.command, *arguments, env=self.env)

    def container(self, service: str) -> str:
        labels = (f"project={self.name}", f"service={service}")
        return run("docker", "ps", "--all", "--quiet", *(f"--filter=label=com.docker.compose.{x}" for x in labels))

    def quorate(self, *arguments: str) -> str:
        return run("docker", "exec", self.container("gateway"), "quorate", *arguments)

    def wait_until_healthy(self) -> None:
        containers = [self.container(service) for service in (*NODES, "gateway")]
        wait_for(
            "healthy containers", lambda: all(inspect(c)["State"]["Health"]["Status"] == "healthy" for c in containers)
        )
        wait_for("a healthy cluster", lambda: self.quorate("cluster", "health"))


class Load:
    """Callers that keep asking for the same few keys, and so compete for their last units."""

    def __init__(self, gateway: Server) -> None:
        self.gateway = gateway
        self.lock = threading.Lock()
        self.grants: Counter[str] = Counter()
        self.statuses: Counter[int] = Counter()
        self.denied: set[str] = set()
        self.numbers = count()
        self.stopping = threading.Event()

    def check(self, key: str) -> int:
        status = self.gateway.status("/v1/check", {"policy": POLICY, "key": key})
        with self.lock:
            self.statuses[status] += 1
            self.grants[key] += status == 200
            if status == 429:
                self.denied.add(key)
        return status

    def call(self) -> None:
        while not self.stopping.wait(0.1):
            self.check(f"shared-{next(self.numbers) // (2 * LIMIT)}")

    @contextmanager
    def running(self) -> Iterator[None]:
        threads = [threading.Thread(target=self.call) for _ in range(CALLERS)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self.stopping.set()
            for thread in threads:
                thread.join()

    def wait_until_served(self) -> None:
        """Waits until every shard decides again. Attempts that time out may use up a key, so a denial counts too."""
        for _ in range(KEYS_FOR_ALL_SHARDS):
            self.wait_for_status(f"new-{next(self.numbers)}", 200, 429)

    def wait_for_status(self, key: str, *statuses: int) -> None:
        wait_for(f"one of {statuses} for {key}", lambda: self.check(key) in statuses)

    def verify(self) -> None:
        """Asks again for every key that was denied, and checks that none has been granted more than its limit."""
        for key in sorted(self.denied):
            self.wait_for_status(key, 429)
        over = {key: grants for key, grants in self.grants.items() if grants > LIMIT}
        expect(not over, f"keys were granted more than {LIMIT}: {over}")
        expect(max(self.grants.values()) == LIMIT, "no key reached its limit")


def restart_node(project: Project, load: Load, node: str, how: str) -> None:
    run("docker", how, project.container(node))
    load.wait_until_served()
    run("docker", "start", project.container(node))


def change_addresses(project: Project, load: Load) -> None:
    """Moves every node to a new IP address, by giving its old one to another container."""
    with ExitStack() as cleanup:
        for node in NODES:
            container = project.container(node)
            old = ip_address(container)
            run("docker", "stop", container)
            # Docker hands out the lowest free address, and a few lower ones may be free.
            for _ in range(8):
                other = run("docker", "run", "--detach", "--network", project.network, project.name, "/bin/ratelimit")
                cleanup.callback(attempt, "docker", "rm", "--force", other)
                if ip_address(other) == old:
                    break
            run("docker", "start", container)
            expect(ip_address(container) != old, f"{node} has kept its address {old}")
            project.wait_until_healthy()
            load.wait_until_served()


def lose_volume(project: Project, load: Load, node: str) -> None:
    before = project.quorate("node", "ls")
    run("docker", "rm", "--force", project.container(node))
    run("docker", "volume", "rm", f"{project.name}_{node}")
    load.wait_until_served()
    project.compose("up", "--detach", "--no-deps", node)
    project.wait_until_healthy()
    after = project.quorate("node", "ls")
    expect("n4" not in before and "n4" in after, f"{node} has no new ID:\n{after}")
    wait_for("the removal of the old ID", lambda: project.quorate("node", "ls").count(f"{node}:7600") == 1)


def partition(project: Project, load: Load, node: str) -> None:
    """Cuts a node off from the other nodes. The gateway still reaches both sides."""
    side = f"{project.name}_side"
    container, gateway = project.container(node), project.container("gateway")
    with ExitStack() as heal:
        run("docker", "network", "create", "--internal", side)
        heal.callback(run, "docker", "network", "rm", side)
        for member, alias in ((gateway, "gateway"), (container, node)):
            run("docker", "network", "connect", "--alias", alias, side, member)
            heal.callback(run, "docker", "network", "disconnect", side, member)
        run("docker", "network", "disconnect", project.network, container)
        heal.callback(run, "docker", "network", "connect", "--alias", node, project.network, container)

        health = ("docker", "exec", gateway, "quorate", "cluster", "health", "--output", "json")
        wait_for("a report of the partition", lambda: '"partitioned"' in attempt(*health).stdout)
        load.wait_until_served()
        run("docker", "exec", container, "quorated", "healthcheck")


def check_containers(project: Project) -> None:
    for service in (*NODES, "policies", "gateway"):
        container = inspect(project.container(service))
        expect(container["Config"]["User"] == "65532:65532", f"{service} runs as {container['Config']['User']!r}")
        expect(container["HostConfig"]["ReadonlyRootfs"], f"{service} can write to its root file system")
        for bindings in (container["HostConfig"]["PortBindings"] or {}).values():
            expect(all(binding["HostIp"] == "127.0.0.1" for binding in bindings), f"{service} publishes {bindings}")
    project.compose("--profile", "full", "config")

    request = {"domain": "demo", "descriptors": [{"entries": [{"key": "remote_address", "value": "192.0.2.1"}]}]}
    expect(project.gateway.status("/json", request) == 200, "the rule for Envoy grants nothing")
    expect(project.gateway.status("/json", {**request, "hitsAddend": 11}) == 429, "the rule for Envoy denies nothing")


def test(project: Project) -> None:
    load = Load(project.gateway)
    started = time.monotonic()
    project.compose("up", "--detach", "--wait")
    expect(load.check("first") == 200, "the first check after `up --wait` failed")
    passed(f"first check {time.monotonic() - started:.1f} s after `up`")
    project.wait_until_healthy()
    check_containers(project)
    passed("containers are healthy, not root, read-only, and publish only on loopback")

    @contextmanager
    def step(name: str) -> Iterator[None]:
        before = load.statuses.copy()
        yield
        project.wait_until_healthy()
        load.wait_until_served()
        statuses = load.statuses - before
        passed(f"{name}: {statuses.total() - statuses[200] - statuses[429]} of {statuses.total()} checks failed")

    with load.running():
        for node, how in zip(NODES, ("stop", "kill", "stop")):
            with step(f"{how} and start {node}"):
                restart_node(project, load, node, how)
        with step("restart the gateway"):
            run("docker", "restart", project.container("gateway"))
        with step("change every node's IP address"):
            change_addresses(project, load)
        with step("lose node3's volume"):
            lose_volume(project, load, "node3")
        # The majority now needs the node that has rejoined.
        with step("partition node1"):
            partition(project, load, "node1")
        with step("`down` and `up`"):
            project.compose("down")
            project.compose("up", "--detach")
    load.verify()
    expect(time.monotonic() - started < WINDOW_SECONDS, "the test outlasted the policy's window")
    passed(f"no key over its limit: {len(load.denied)} keys reached it, in {load.statuses.total()} checks")


def find_compose(given: list[str] | None) -> list[str]:
    """Returns the command of a Compose that is new enough."""
    needed = "this test needs Compose 2 or later, such as the plugin `docker compose`; --compose names its command"
    has_plugin = shutil.which("docker") and attempt("docker", "compose", "version").returncode == 0
    command = given or (["docker", "compose"] if has_plugin else ["docker-compose"])
    expect(shutil.which(command[0]), f"{command[0]} is not installed; {needed}")
    version = run(*command, "version", "--short")
    expect(not re.match(r"v?[01]\.", version), f"`{shlex.join(command)}` is Compose {version}, but {needed}")
    return command


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of quorated, quorate and quorate-gateway")
    parser.add_argument("--compose", type=shlex.split, help="the Compose command (default: the one that is installed)")
    arguments = parser.parse_args()
    project = Project(find_compose(arguments.compose))

    with built_image(arguments.programs, project.name):
        passed(f"image of {inspect(project.name)['Size'] / 1e6:.1f} MB")
        try:
            test(project)
        except Failure:
            print(project.compose("logs", "--no-color", "--tail", "30"), file=sys.stderr)
            raise
        finally:
            project.compose("down", "--volumes", "--timeout", "1")


if __name__ == "__main__":
    run_test(main)
