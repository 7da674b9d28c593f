#!/usr/bin/env python3
"""Tests the Helm chart: lints it, submits it to a real API server, and runs its pods as Docker containers.

It needs helm, kubectl, kube-apiserver, etcd and openssl. Running the pods also needs Docker, and root to own volumes.
"""

import argparse
import base64
import json
import os
import shutil
import tempfile
from functools import partial
from pathlib import Path

from api_server import Namespace, api_server, define_custom_resources
from common import (
    REPOSITORY,
    Json,
    Server,
    attempt,
    built_image,
    expect,
    inspect,
    ip_address,
    passed,
    run,
    run_test,
    wait_for,
)
from pods import Machine, Pod

CHART = REPOSITORY / "deploy/helm/quorate"
VALUES = Path(__file__).resolve().parent / "values"
RELEASE = "quorate"
IMAGE_TAG = f"chart-test-{os.getpid()}"

# Values that the chart must refuse, each with a part of the message.
MISTAKES = {
    "replicas=5": "replicas",
    "replicaCount=2": "cluster.initialMembers",
    "cluster.replicas=5": "five initial members",
    "tls.mode=none": "mode",
    "tls.mode=secrets": "set tls.secrets.",
    "backup.keep=0": "keep",
    "policies.prune=true": "policies.confirm",
    "policies.definitions.login.limit=5": "algorithm",
    "policies.file=deploy/starter-policies.toml": "--set-file",
    "policies.file=name = 'login',policies.definitions.login.algorithm=sliding_log": "login is in both",
    "gateway.allowedPolicies={}": "allowedPolicies",
    "gateway.forwardAuthRules=text": "gateway.allowedPolicies",
    "gateway.tls.enabled=false,gateway.tls.clientCaSecret=callers": "needs TLS",
}


def check_manifests(kubeconfig: Path) -> None:
    namespace = Namespace(kubeconfig, "dry-run")
    for values in (CHART / "values.yaml", *sorted(VALUES.glob("*.yaml"))):
        run("helm", "lint", "--strict", CHART, "--values", values)
        # The second name is as long as Helm allows.
        for release in (RELEASE, "r" * 53):
            manifests = namespace.helm("template", release, CHART, "--values", values)
            namespace.kubectl("create", "--dry-run=server", "--validate=strict", "--filename", "-", stdin=manifests)
        passed(f"lint and server-side dry run with {values.name}")
    manifests = namespace.helm("template", RELEASE, CHART, "--values", VALUES / "cert-manager.yaml")
    for role in ("node", "client", "operator", "admin"):
        expect(f"- quorate:role:{role}\n" in manifests, f"no certificate has the URI of the role {role}")
    for mistake, message in MISTAKES.items():
        done = attempt("helm", "template", CHART, "--set", mistake)
        expect(done.returncode != 0 and message in done.stderr, f"{mistake} is not refused clearly: {done.stderr}")
    passed(f"{len(MISTAKES)} mistakes in values are refused")


def install(namespace: Namespace, values: str, *settings: str) -> None:
    """Installs or upgrades the release."""
    options = (f"--set={setting}" for setting in (f"image.tag={IMAGE_TAG}", *settings))
    namespace.helm("upgrade", "--install", RELEASE, CHART, "--values", VALUES / values, *options)


def secrets(namespace: Namespace) -> dict[str, Json]:
    found = namespace.get("secrets")["items"]
    return {secret["metadata"]["name"]: secret["data"] for secret in found if "helm" not in secret["type"]}


def job(namespace: Namespace, component: str) -> Json:
    jobs: list[Json] = namespace.get("jobs")["items"]
    (found,) = (job for job in jobs if job["metadata"]["labels"]["app.kubernetes.io/component"] == component)
    return found


def check_upgrade(kubeconfig: Path) -> None:
    namespace = Namespace(kubeconfig, "upgrade")
    install(namespace, "everything.yaml")
    before, pod = secrets(namespace), namespace.get("statefulset", RELEASE)["spec"]["template"]
    old_job = job(namespace, "policies")["metadata"]["name"]
    install(namespace, "everything.yaml", "replicaCount=5")
    expect(len(before) == 2 and secrets(namespace) == before, "an upgrade has changed the generated Secrets")
    expect(namespace.get("statefulset", RELEASE)["spec"]["template"] == pod, "scaling would restart the nodes")
    expect(job(namespace, "policies")["metadata"]["name"] != old_job, "an upgrade has started no new Job")
    passed("an upgrade keeps the Secrets and the nodes, and applies the policies again")


class Release:
    """The running pods of an installed release."""

    def __init__(self, machine: Machine) -> None:
        self.machine, self.namespace = machine, machine.namespace
        self.nodes: dict[int, Pod] = {}

    def start_node(self, ordinal: int) -> Pod:
        self.nodes[ordinal] = self.machine.start_node(self.namespace.get("statefulset", RELEASE), ordinal)
        return self.nodes[ordinal]

    def start_nodes(self) -> None:
        """Starts the nodes one by one. Until the last has started, the others must be live but not ready."""
        for ordinal in range(self.namespace.get("statefulset", RELEASE)["spec"]["replicas"]):
            for node in self.nodes.values():
                wait_for("a waiting node's startup probe", partial(node.probe, "startup"))
                expect(node.probe("liveness") and not node.probe("readiness"), "a waiting node's probes are wrong")
            self.start_node(ordinal)
        self.wait_until_healthy()

    def start_gateway(self) -> Pod:
        """Starts a gateway, and then the Job that applies the policies for which it waits."""
        gateway = self.machine.start("gateway", self.namespace.get("deployment", "quorate-gateway")["spec"]["template"])
        wait_for("a waiting gateway's liveness probe", partial(gateway.probe, "liveness"))
        self.machine.complete("policies", job(self.namespace, "policies")["spec"]["template"])
        gateway.wait_until_ready()
        return gateway

    def quorate(self, *arguments: str) -> str:
        return self.nodes[0].exec("quorate", *arguments)

    def wait_until_healthy(self) -> None:
        for node in self.nodes.values():
            node.wait_until_ready()
        wait_for("a healthy cluster", lambda: self.quorate("cluster", "health"))

    def listener(self, gateway: Pod) -> Server:
        ca = base64.b64decode(secrets(self.namespace).get("quorate-gateway-listener", {}).get("ca.crt", ""))
        return Server(ip_address(gateway.container), 8080, ca.decode(), f"quorate-gateway.{self.namespace.name}.svc")


def check_envoy_rule(server: Server) -> None:
    request = {"domain": "shop", "descriptors": [{"entries": [{"key": "user", "value": "alice"}]}]}
    statuses = [server.status("/json", {**request, "hitsAddend": hits}) for hits in (1_000_000, 1_000_001)]
    expect(statuses == [200, 429], f"the rule for Envoy answers {statuses}")


def check_access(release: Release, gateway: Pod) -> None:
    server, request = release.listener(gateway), {"policy": "login", "key": "alice"}
    check_envoy_rule(server)
    expect(server.status("/v1/check", request) == 401, "the HTTP API serves a caller without a token")
    expect(Server(server.address, server.port).status("/healthcheck") != 200, "the gateway serves plaintext")
    headers = {"Authorization": f"Bearer {release.quorate('token', 'create', 'shop', '--role', 'client')}"}
    statuses = [server.status("/v1/check", request, headers) for _ in range(6)]
    expect(statuses == [200] * 5 + [429], f"a limit of 5 answers {statuses}")
    forwarded = {"X-Forwarded-For": "192.0.2.1", "X-Forwarded-Host": "shop", "X-Forwarded-Method": "GET"}
    forwarded |= {"X-Forwarded-Uri": "/search", "X-User": "alice"}
    statuses = [server.status("/auth", headers=forwarded) for _ in range(2)]
    expect(statuses == [200, 429], f"forward auth with a limit of 1 answers {statuses}")

    for command in (("check", "login", "bob"), ("policy", "ls")):
        done = attempt("docker", "exec", gateway.container, "quorate", *command)
        expect(done.returncode == 4, f"the gateway's credentials allow {command}: {done.stdout}{done.stderr}")
    for pod in (gateway, release.nodes[0]):
        files = {path.name for mount in inspect(pod.container)["Mounts"] for path in Path(mount["Source"]).iterdir()}
        expect("ca.crt" in files and "ca.key" not in files, f"{pod.container} mounts {files}")
    release.quorate("--endpoints", f"{RELEASE}.{release.namespace.name}.svc:7600", "peek", "login", "bob")


def check_backups(release: Release) -> None:
    release.machine.complete("claim", job(release.namespace, "backup")["spec"]["template"])
    template = release.namespace.get("cronjob", "quorate-backup")["spec"]["jobTemplate"]["spec"]["template"]
    directory, saved = release.machine.claim("quorate-backup"), set[Path]()
    for _ in range(3):
        release.machine.complete("backup", template)
        saved |= set(directory.glob("*.backup"))
    kept = sorted(directory.glob("*.backup"))
    expect(len(saved) == 3 and kept == sorted(saved)[1:], f"of {saved}, the newest two should remain: {kept}")


def check_operations(release: Release) -> None:
    for ordinal in reversed(range(3)):
        expect(release.nodes[ordinal].stop() == 0, "a node does not exit cleanly within its grace period")
        release.start_node(ordinal)
        release.wait_until_healthy()
    passed("rolling restart")

    for ordinal in (1, 2):
        release.nodes[ordinal].stop()
    wait_for("lost quorum", lambda: "no_leader" in cluster_health(release.nodes[0]))
    expect(release.nodes[0].probe("liveness") and release.nodes[0].probe("readiness"), "a probe depends on quorum")
    for ordinal in (1, 2):
        release.start_node(ordinal)
    release.wait_until_healthy()
    passed("probes hold without a quorum")

    release.nodes[0].stop()
    shutil.rmtree(release.machine.claim("data-quorate-0"))
    release.start_node(0)
    release.wait_until_healthy()
    passed("a pod rejoins after losing its volume")

    install(release.namespace, "everything.yaml", "replicaCount=4")
    release.start_node(3)
    release.wait_until_healthy()
    address = f"quorate-3.quorate-headless.{release.namespace.name}.svc.cluster.local:7600"
    release.quorate("node", "remove", address, "--yes")
    expect(run("docker", "wait", release.nodes.pop(3).container) == "3", "a removed node does not exit with code 3")
    install(release.namespace, "everything.yaml")
    release.wait_until_healthy()
    denied = attempt("docker", "exec", release.nodes[0].container, "quorate", "check", "login", "alice")
    expect(denied.returncode == 8, f"the cluster has forgotten a key's charges: {denied.stdout}{denied.stderr}")
    passed("scaling up and down")


def cluster_health(node: Pod) -> str:
    return attempt("docker", "exec", node.container, "quorate", "cluster", "health", "--output", "json").stdout


def run_with_generated_ca(machine: Machine) -> None:
    install(machine.namespace, "everything.yaml")
    release = Release(machine)
    release.start_nodes()
    gateway = release.start_gateway()
    passed("the pods form a cluster with a generated CA")
    check_access(release, gateway)
    passed("the gateway serves over TLS, needs tokens, and has only its own policies")
    test = machine.namespace.helm("get", "hooks", RELEASE)
    pod = machine.namespace.kubectl("create", "--dry-run=server", "--output=json", "--filename=-", stdin=test)
    machine.complete("test", json.loads(pod))
    check_backups(release)
    passed("the pod of `helm test` succeeds, and backups rotate")
    check_operations(release)
    expect(gateway.stop() == 0, "the gateway does not exit cleanly within its grace period")


def run_with_own_secrets(machine: Machine, programs: Path) -> None:
    namespace, certs = machine.namespace, machine.directory / "certs"
    quorate = programs / "quorate"
    run(quorate, "cert", "init", "--dir", certs)
    run(
        quorate, "cert", "node", "node", "--dir", certs, f"--host=*.quorate-headless.{namespace.name}.svc.cluster.local"
    )
    run(quorate, "cert", "client", "policies", "--dir", certs, "--role=operator")
    for name in ("node", "policies"):
        files = {"ca.crt": "ca.crt", "tls.crt": f"{name}.crt", "tls.key": f"{name}.key"}
        namespace.kubectl(
            "create", "secret", "generic", name, *(f"--from-file={k}={certs / v}" for k, v in files.items())
        )
    install(namespace, "own-secrets.yaml")

    # The gateway's token can be created only once the nodes run.
    release = Release(machine)
    release.start_nodes()
    token = release.quorate("token", "create", "gateway", "--role=client", "--policy=envoy/*", "--allow-give-back")
    namespace.kubectl("create", "secret", "generic", "token", f"--from-literal=token={token}")
    check_envoy_rule(release.listener(release.start_gateway()))
    passed("the pods serve with certificates and a token from Secrets")


def run_without_tls(machine: Machine) -> None:
    install(machine.namespace, "single-plaintext.yaml")
    release = Release(machine)
    release.start_nodes()
    check_envoy_rule(release.listener(release.start_gateway()))
    passed("a single node serves without TLS")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, nargs="?", help="the directory of the programs; without it, no pod runs")
    parser.add_argument("--crds", type=Path, help="a directory of cert-manager's and the Prometheus Operator's CRDs")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary, api_server(Path(temporary)) as kubeconfig:
        define_custom_resources(kubeconfig, arguments.crds)
        check_manifests(kubeconfig)
        check_upgrade(kubeconfig)
        if not arguments.programs:
            return
        with built_image(arguments.programs, f"quorate:{IMAGE_TAG}"):
            generated, own, plaintext = (
                Machine(Namespace(kubeconfig, name), Path(temporary)) for name in ("generated", "own", "plaintext")
            )
            with generated.running():
                run_with_generated_ca(generated)
            with own.running():
                run_with_own_secrets(own, arguments.programs)
            with plaintext.running():
                run_without_tls(plaintext)


if __name__ == "__main__":
    run_test(main)
