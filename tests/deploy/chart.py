#!/usr/bin/env python3
"""Tests the Helm chart on a real Kubernetes.

It needs root, Docker, micromamba, and Debian's busybox-static, containerd, iproute2, iptables, openssl and python3.
"""

import argparse
import json
import os
from functools import partial
from pathlib import Path

from caller import Caller, caller
from common import attempt, built_image, expect, passed, run, run_test, wait_for
from kubernetes import HERE, INSIDE, Namespace, define_custom_resources, kubernetes, load_image
from manual import follow_manual
from pipeline import Pipeline, run_pipeline
from scheduling import check_scheduling
from traffic import wait_until_healthy

CHART = "deploy/helm/quorate"
VALUES = HERE / "values"
IMAGE = f"quorate:chart-test-{os.getpid()}"

# Values that the chart must refuse, each with a part of the message.
MISTAKES = {
    "replicas=5": "replicas",
    "replicaCount=2": "cluster.initialMembers",
    "cluster.replicas=5": "five initial members",
    "cluster.leaderZone=eu west": "leaderZone",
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


def check_manifests() -> None:
    namespace = Namespace("dry-run")
    # Even a dry run admits a pod only if its account exists. A long name is cut.
    for account in ("quorate", "r" * 44):
        namespace.kubectl("create", "serviceaccount", account)
    for values in (Path(CHART, "values.yaml"), *sorted(VALUES.glob("*.yaml"))):
        namespace.helm("lint", "--strict", CHART, "--values", values)
        # The second name is as long as Helm allows.
        for release in ("quorate", "r" * 53):
            manifests = namespace.helm("template", release, CHART, "--values", values)
            namespace.kubectl("apply", "--server-side", "--dry-run=server", "--filename=-", stdin=manifests)
        passed(f"lint and server-side dry run with {values.name}")
    manifests = namespace.helm("template", "quorate", CHART, "--values", VALUES / "cert-manager.yaml")
    for role in ("node", "client", "operator", "admin"):
        expect(f"- quorate:role:{role}\n" in manifests, f"no certificate has the URI of the role {role}")
    manifests = namespace.helm("template", "quorate", CHART, "--values", VALUES / "everything.yaml")
    expect(manifests.count("\nimmutable: true\n") == 2, "applying the rendered chart again would replace its Secrets")
    expect('replacement: "${1}/dry-run/quorate"' in manifests, "the Prometheus job is not that of the release")
    for escrow, count in (("false", 0), ("null", 0), ("true", 2)):
        setting = f"--set=gateway.envoy.configMap=rules,gateway.envoy.escrow={escrow}"
        manifests = namespace.helm("template", "quorate", CHART, setting)
        expect(manifests.count("escrow = ") == count, f"gateway.envoy.escrow={escrow} has the wrong effect")
    expect("LEADER_ZONE" not in namespace.helm("template", "quorate", CHART), "leaders have a zone by default")
    manifests = namespace.helm("template", "quorate", CHART, "--set-string=cluster.leaderZone=1")
    expect('{name: QUORATE_LEADER_ZONE, value: "1"}' in manifests, "cluster.leaderZone does not reach the nodes")
    pruning = ("--set=policies.prune=true,policies.confirm=true", "--set-file=policies.file=deploy/adapter-policy.toml")
    expect("envoy/minute" in namespace.helm("template", "quorate", CHART, *pruning), "pruning removes Envoy's counters")
    for mistake, message in MISTAKES.items():
        done = attempt(*INSIDE, "helm", "template", CHART, "--set", mistake)
        expect(done.returncode != 0 and message in done.stderr, f"{mistake} is not refused clearly: {done.stderr}")
    passed(f"{len(MISTAKES)} mistakes in values are refused")


def install(namespace: Namespace, values: str) -> None:
    settings = "--set=image.tag=test,cluster.dnsCacheSeconds=0,node.minReadySeconds=0"
    namespace.helm("install", "quorate", CHART, "--values", VALUES / values, settings)


def check_envoy_rule(gateway: Caller) -> None:
    request = {"domain": "shop", "descriptors": [{"entries": [{"key": "user", "value": "alice"}]}]}
    # The Service gets its endpoints a moment after the pods are ready.
    wait_for("the gateway's Service", lambda: gateway.status("/healthcheck") == 200)
    statuses = [gateway.status("/json", {**request, "hitsAddend": hits}) for hits in (1_000_000, 1_000_001)]
    expect(statuses == [200, 429], f"the rule for Envoy answers {statuses}")


def check_access(namespace: Namespace) -> None:
    with caller(namespace) as gateway:
        request = {"policy": "login", "key": "alice"}
        check_envoy_rule(gateway)
        expect(gateway.status("/v1/check", request) == 401, "the HTTP API serves a caller without a token")
        headers = {"Authorization": f"Bearer {namespace.quorate('token', 'create', 'shop', '--role', 'client')}"}
        statuses = [gateway.status("/v1/check", request, headers) for _ in range(6)]
        expect(statuses == [200] * 5 + [429], f"a limit of 5 answers {statuses}")
        forwarded = {"X-Forwarded-For": "192.0.2.1", "X-Forwarded-Host": "shop", "X-Forwarded-Method": "GET"}
        forwarded |= {"X-Forwarded-Uri": "/search", "X-User": "alice"}
        statuses = [gateway.status("/auth", headers=forwarded) for _ in range(2)]
        expect(statuses == [200, 429], f"forward auth with a limit of 1 answers {statuses}")
    with caller(namespace, ca="") as plaintext:
        expect(plaintext.status("/healthcheck") != 200, "the gateway serves plaintext")

    for command in (("check", "login", "bob"), ("policy", "ls")):
        done = namespace.exec("deployment/quorate-gateway", "quorate", *command)
        expect(done.returncode == 4, f"the gateway's credentials allow {command}: {done.stdout}{done.stderr}")
    for pod in (*namespace.pods("node"), *namespace.pods("gateway")):
        (container,) = pod["spec"]["containers"]
        mounted = {mount["name"] for mount in container["volumeMounts"]}
        secrets = [volume["secret"] for volume in pod["spec"]["volumes"] if volume["name"] in mounted & {"ca", "tls"}]
        files = [[item["key"] for item in secret.get("items", [])] for secret in secrets]
        expect(files == [["ca.crt"]], f"{pod['metadata']['name']} mounts {secrets}")
    namespace.quorate("--endpoints", f"quorate.{namespace.name}.svc:7600", "peek", "login", "bob")


def check_backups(namespace: Namespace, directory: Path) -> None:
    volume = namespace.get("pvc", "quorate-backup")["spec"]["volumeName"].removeprefix("volume-")
    files, saved = directory / "state/lib/volumes" / volume, set[Path]()
    for job in ("first", "second", "third"):
        namespace.kubectl("create", "job", job, "--from=cronjob/quorate-backup")
        namespace.kubectl("wait", f"job/{job}", "--for=condition=Complete", "--timeout=2m")
        saved |= set(files.glob("*.backup"))
    kept = sorted(files.glob("*.backup"))
    expect(len(saved) == 3 and kept == sorted(saved)[1:], f"of {saved}, the newest two should remain: {kept}")


def check_restart_of_all_nodes(namespace: Namespace) -> None:
    namespace.kubectl("scale", "statefulset/quorate", "--replicas=0")
    wait_for("the nodes to stop", lambda: not namespace.pods("node"))
    namespace.kubectl("scale", "statefulset/quorate", "--replicas=1")
    wait_for(
        "a ready node without a quorum", lambda: namespace.kubectl("wait", "pod/quorate-0", "--for=condition=Ready")
    )
    health = namespace.exec("quorate-0", "quorate", "cluster", "health", "--output=json").stdout
    expect(not json.loads(health)["healthy"], "one node of three is healthy")
    namespace.kubectl("scale", "statefulset/quorate", "--replicas=3")
    wait_until_healthy(namespace)
    denied = namespace.exec("quorate-0", "quorate", "check", "login", "alice")
    expect(denied.returncode == 8, f"the cluster has forgotten a key's charges: {denied.stdout}{denied.stderr}")


def run_with_everything(directory: Path) -> None:
    namespace = Namespace("everything")
    install(namespace, "everything.yaml")
    wait_until_healthy(namespace)
    check_access(namespace)
    passed("the gateway serves over TLS, needs tokens, and has only its own policies")
    check_backups(namespace, directory)
    passed("backups rotate")
    check_restart_of_all_nodes(namespace)
    passed("a node is ready without a quorum, and all nodes restart at new addresses")
    namespace.delete()


def run_with_own_secrets(directory: Path, programs: Path) -> None:
    namespace, certs = Namespace("own"), directory / "certs"
    quorate = programs / "quorate"
    run(quorate, "cert", "init", "--dir", certs)
    run(quorate, "cert", "node", "node", "--dir", certs, "--host=*.quorate-headless.own.svc.cluster.local")
    run(quorate, "cert", "client", "policies", "--dir", certs, "--role=operator")
    for name in ("node", "policies"):
        files = {"ca.crt": "ca.crt", "tls.crt": f"{name}.crt", "tls.key": f"{name}.key"}
        namespace.kubectl(
            "create", "secret", "generic", name, *(f"--from-file={k}={certs / v}" for k, v in files.items())
        )
    install(namespace, "own-secrets.yaml")

    # The gateway's token can be created only once the nodes run.
    wait_for("a healthy cluster", lambda: namespace.quorate("cluster", "health"))
    token = namespace.quorate("token", "create", "gateway", "--role=client", "--policy=envoy/*", "--allow-give-back")
    namespace.kubectl("create", "secret", "generic", "token", f"--from-literal=token={token}")
    wait_until_healthy(namespace)
    with caller(namespace) as gateway:
        check_envoy_rule(gateway)
    passed("the pods serve with certificates and a token from Secrets")
    namespace.delete()


def run_without_tls() -> None:
    namespace = Namespace("plaintext")
    install(namespace, "single-plaintext.yaml")
    wait_until_healthy(namespace)
    with caller(namespace) as gateway:
        check_envoy_rule(gateway)
    passed("a single node serves without TLS")
    namespace.delete()


def run_in_a_pipeline() -> None:
    namespace = Namespace("pipeline")
    run_pipeline(Pipeline(namespace, partial(caller, namespace), CHART, "image.tag=test"))
    namespace.delete()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, nargs="?", help="the directory of the programs; without it, no pod runs")
    parser.add_argument("--crds", type=Path, help="a directory of cert-manager's and the Prometheus Operator's CRDs")
    parser.add_argument("--only", choices=("values", "pipeline", "manual"), help="run only this part's pods")
    arguments = parser.parse_args()
    with kubernetes() as directory:
        define_custom_resources(arguments.crds)
        if not arguments.only:
            check_manifests()
            check_scheduling()
        if not arguments.programs:
            return
        with built_image(arguments.programs, IMAGE):
            load_image(IMAGE, "docker.io/library/quorate:test")
            if arguments.only in (None, "values"):
                run_with_everything(directory)
                run_with_own_secrets(directory, arguments.programs)
                run_without_tls()
            if arguments.only in (None, "pipeline"):
                run_in_a_pipeline()
            if arguments.only in (None, "manual"):
                follow_manual(directory, IMAGE)


if __name__ == "__main__":
    run_test(main)
