#!/usr/bin/env python3
"""Runs the Helm chart's pods as real processes under load, with a real API server and controllers, without Docker.

It needs micromamba, openssl and the repository's history. HELM names another Helm than the one that it installs.
"""

import argparse
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

from common import Server, attempt, expect, run, run_test
from control_plane import CHART, Release, control_plane, released_chart
from kubelet import Kubelet
from pipeline import ONE_NODE, STEPS, WAIT, Pipeline, from_one_node, run_pipeline

CONTROLLERS = ("statefulset", "deployment", "replicaset", "serviceaccount")
LAST_RELEASE = "last-release"
SINGLE_NODE = "single-node"


class Processes(Release):
    """A release whose pods run as processes."""

    def __init__(self, kubelet: Kubelet) -> None:
        super().__init__(kubelet.namespace)
        self.kubelet = kubelet

    def try_helm(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return attempt(*self.helm(*arguments))

    def quorate(self, *arguments: str, stdin: str = "") -> str:
        pods = self.kubelet.named("quorate-0")
        expect(pods, "there is no pod quorate-0")
        pod = pods[0]
        expect("QUORATE_ENDPOINTS" in pod.env, "the node of quorate-0 has not started")
        return run(*pod.command(pod.container, ["quorate", *arguments]), stdin=stdin, env=pod.env)

    def connect(self) -> AbstractContextManager["Service"]:
        return nullcontext(Service(self.kubelet, self.read_secret("quorate-gateway-listener")["ca.crt"]))


class Service:
    """Sends each call to the oldest gateway that is ready."""

    def __init__(self, kubelet: Kubelet, ca: str) -> None:
        self.kubelet, self.ca = kubelet, ca

    def status(self, path: str, body: dict[str, object] | None = None, headers: Mapping[str, str] = {}) -> int:
        for pod in self.kubelet.named("quorate-gateway-"):
            if not pod.is_deleted() and any(each["ready"] for each in pod.reported.get("containerStatuses", [])):
                return Server("127.0.0.1", pod.port(8080), self.ca, "quorate-gateway").status(path, body, headers)
        return 0


@contextmanager
def processes(directory: Path, namespace: str, programs: Path, images: Mapping[str, Path] = {}) -> Iterator[Processes]:
    site = Processes(Kubelet(directory, namespace, programs, images))
    with site.kubelet.running():
        yield site


def from_the_last_release(site: Processes) -> None:
    with released_chart() as chart:
        pipeline = Pipeline(site, site.connect, chart)
        pipeline.scale(5)
    pipeline.chart = CHART
    with pipeline.load.step("one upgrade replaces the chart of the last release, and shrinks five nodes to three"):
        pipeline.scale(3)
    # Nodes of the last release leave their data in their claims, which only newer ones can reuse.
    pipeline.grow()
    with pipeline.load.step("the new nodes leave empty claims"):
        pipeline.scale(3)
    with pipeline.load.step("a rollback to that chart grows them again"):
        pipeline.helm("rollback", "quorate", "2", *WAIT)
        pipeline.expect_nodes(5)
    with pipeline.load.step("that chart's hook refuses to delete two members, and `helm rollback` frees the release"):
        running = pipeline.running_revision()
        expect(site.try_helm("rollback", "quorate", "1").returncode != 0, "the rollback is not refused")
        pipeline.expect_status("pending-rollback")
        pipeline.helm("rollback", "quorate", running, *WAIT)
        pipeline.expect_nodes(5)


def main() -> None:
    names = [*STEPS, SINGLE_NODE, LAST_RELEASE]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of quorate, quorated and quorate-gateway")
    parser.add_argument("--only", nargs="+", choices=names, default=names, help="the steps to run")
    parser.add_argument("--released", type=Path, help="the last release's programs, to run under its chart")
    arguments = parser.parse_args()
    programs = arguments.programs.resolve()
    with control_plane(*CONTROLLERS) as directory:
        if steps := [name for name in arguments.only if name in STEPS]:
            with processes(directory, "pipeline", programs) as site:
                run_pipeline(Pipeline(site, site.connect, CHART), steps)
        if SINGLE_NODE in arguments.only:
            with processes(directory, SINGLE_NODE, programs) as site:
                from_one_node(Pipeline(site, site.connect, CHART, *ONE_NODE))
        if LAST_RELEASE in arguments.only:
            images = {"quorate:0.7.0": (arguments.released or programs).resolve()}
            with processes(directory, LAST_RELEASE, programs, images) as site:
                from_the_last_release(site)


if __name__ == "__main__":
    run_test(main)
