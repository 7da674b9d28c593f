"""Follows docs/operations/kubernetes.md word for word, under load through the gateway's Service."""

import json
import random
import re
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from caller import Caller, caller
from common import REPOSITORY, attempt, expect, passed, run, wait_for
from kubernetes import INSIDE, MACHINE, Namespace, kubectl, load_image

PAGE = (REPOSITORY / "docs/operations/kubernetes.md").read_text()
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
DISCARD_REFUSED_ROLLBACK = ("delete", "secret", "-l", "owner=helm,name=quorate,status=pending-rollback")


def commands(heading: str, index: int = 0) -> str:
    """Returns one of the shell blocks below a heading of the page."""
    section = re.split(r"^#+ ", PAGE.split(f"# {heading}\n")[1], flags=re.MULTILINE)[0]
    return str(re.findall(r"```sh\n(.*?)```", section, flags=re.DOTALL)[index])


def follow(heading: str, index: int = 0) -> str:
    return run(*INSIDE, "bash", "-euo", "pipefail", "-c", commands(heading, index))


class Load:
    """Checks that ask each key for about twice its limit, partly long after its first use."""

    def __init__(self, namespace: Namespace, token: str) -> None:
        self.namespace, self.headers = namespace, {"Authorization": f"Bearer {token}"}
        self.asked, self.granted = Counter[int](), Counter[int]()

    def check(self, gateway: Caller) -> int:
        newest = self.asked.total() // (2 * LIMIT)
        key = newest if random.random() < 0.7 else random.randint(0, newest)
        status = gateway.status("/v1/check", {"policy": "metered", "key": str(key)}, self.headers)
        self.asked[key] += 1
        self.granted[key] += status == 200
        return status

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Runs the load during a step that must fail no check, and that ends with a healthy cluster."""
        statuses, is_over, began = list[tuple[float, int]](), threading.Event(), time.monotonic()

        def send(gateway: Caller) -> None:
            while len(statuses) < MAX_CHECKS and not is_over.wait(CHECK_INTERVAL_SECONDS):
                statuses.append((round(time.monotonic() - began, 1), self.check(gateway)))

        with caller(self.namespace) as gateway:
            thread = threading.Thread(target=send, args=[gateway])
            thread.start()
            try:
                yield
                wait_until_healthy(self.namespace)
                # Leaderships move back after the step itself.
                time.sleep(10)
                expect(thread.is_alive(), f"{name}: the load has ended early")
            finally:
                is_over.set()
                thread.join()
        failed = [status for status in statuses if status[1] not in (200, 429)]
        expect(not failed, f"{name}: {len(failed)} of {len(statuses)} checks failed (second, status): {failed[:40]}")
        wrong = {key: self.granted[key] for key, asked in self.asked.items() if self.granted[key] != min(asked, LIMIT)}
        expect(not wrong, f"{name}: these keys did not get exactly their limit: {wrong}")
        passed(f"{name}: {len(statuses)} checks in {time.monotonic() - began:.0f} s, none failed")


def wait_until_healthy(namespace: Namespace) -> None:
    for workload in ("statefulset/quorate", "deployment/quorate-gateway"):
        namespace.kubectl("rollout", "status", workload, "--timeout=5m")
    wait_for("a healthy cluster", lambda: namespace.quorate("cluster", "health"))


def identities(namespace: Namespace, component: str) -> dict[str, str]:
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in namespace.pods(component)}


def node_ids(namespace: Namespace) -> list[int]:
    return sorted(node["id"] for node in json.loads(namespace.quorate("node", "ls", "--output=json"))["nodes"])


def evict(pod: str) -> str:
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    return kubectl("create", f"--raw=/api/v1/namespaces/default/pods/{pod}/eviction", "--filename=-", stdin=eviction)


def set_version(directory: Path, version: str) -> None:
    """Turns the chart into that of another release."""
    chart = directory / "deploy/helm/quorate/Chart.yaml"
    chart.write_text(re.sub(r"appVersion: .*", f'appVersion: "{version}"', chart.read_text()))


def upgrade(load: Load, directory: Path) -> None:
    namespace = load.namespace
    before, ca = identities(namespace, "node"), namespace.get("secret", "quorate-ca")["data"]
    set_version(directory, "next")
    with load.step("an upgrade is refused while a node is down"):
        kubectl("cordon", MACHINE)
        kubectl("delete", "pod", "quorate-0")
        refused = attempt(*INSIDE, "bash", "-ec", commands("Upgrade"))
        expect("pod quorate-0 is not ready" in refused.stderr, f"the upgrade was not refused: {refused.stderr}")
        kubectl("uncordon", MACHINE)
    kept = identities(namespace, "node").items() & before.items()
    expect(len(kept) == 2, "the refused upgrade has restarted a node")
    with load.step("upgrade"):
        follow("Upgrade")
    images = {pod["spec"]["containers"][0]["image"] for pod in namespace.pods("node")}
    expect([image.split(":")[1] for image in images] == ["next"], f"the nodes run {images}")
    expect(namespace.get("secret", "quorate-ca")["data"] == ca, "the upgrade has replaced the CA")


def refuse_outages(load: Load) -> None:
    """Runs three commands that would each stop a cluster that has just grown from three nodes to five."""
    namespace = load.namespace
    before = identities(namespace, "node")
    revision = json.loads(namespace.helm("status", "quorate", "--output=json"))["version"]
    # Any CA but that of the nodes will do.
    other = namespace.gateway()["ca"]
    namespace.kubectl("create", "secret", "generic", "other", f"--from-literal=ca.crt={other}")
    refusals = {"replicaCount=3": "quorate node remove", "tls.generated.caSecret=other": "Rotate the CA"}
    for setting, advice in refusals.items():
        with load.step(f"{setting} is refused"):
            command = ("helm", "upgrade", "quorate", "deploy/helm/quorate", "--reuse-values", "--set", setting)
            done = attempt(*INSIDE, *command)
            expect(done.returncode != 0 and advice in done.stderr, f"{setting} was not refused: {done.stderr}")
    with load.step("a rollback to three nodes is refused"):
        done = attempt(*INSIDE, "helm", "rollback", "quorate", str(revision - 1))
        expect(done.returncode != 0, "the rollback was not refused")
        log = kubectl("logs", "--selector=app.kubernetes.io/component=rollback")
        expect("quorate-4." in log and "node remove" in log, f"the hook does not name the safe way: {log}")
        kubectl(*DISCARD_REFUSED_ROLLBACK)
    with load.step("a rollback that keeps all nodes is allowed"):
        namespace.helm("rollback", "quorate", str(revision))
    expect(identities(namespace, "node") == before, "a refused command has restarted or deleted a node")


def scale(load: Load) -> None:
    before, ids = identities(load.namespace, "node"), node_ids(load.namespace)
    with load.step("scale from 3 to 5"):
        follow("Scale")
    expect(len(node_ids(load.namespace)) == 5, "the new nodes have not joined")
    refuse_outages(load)
    with load.step("scale from 5 to 3"):
        follow("Scale", 1)
    expect(node_ids(load.namespace) == ids, "the new nodes have not left")
    expect(identities(load.namespace, "node") == before, "scaling has restarted a node")


def restore(load: Load) -> None:
    namespace = load.namespace
    with load.step("back up"):
        follow("Back up")
    # Without load, so that the backup has every charge.
    follow("Back up", 1)
    old = json.loads(namespace.quorate("cluster", "status", "--output=json"))["cluster_id"]
    follow("Restore")
    wait_until_healthy(namespace)
    new = json.loads(namespace.quorate("cluster", "status", "--output=json"))["cluster_id"]
    expect(new != old, "the cluster was not restored")
    with load.step("the restored cluster remembers every charge"):
        pass


def follow_manual(directory: Path, image: str) -> None:
    namespace = Namespace("default")
    (pushed,) = re.findall(r"^docker push (\S+)$", commands("Install"), flags=re.MULTILINE)
    load_image(image, pushed, f"{pushed.split(':')[0]}:next")
    follow("Install", 1)
    phases = Counter(pod["status"]["phase"] for pod in namespace.get("pods")["items"])
    expect(phases == {"Running": 5, "Succeeded": 2}, f"the install has left these pods: {phases}")
    for pod in ("quorate-0", "deployment/quorate-gateway"):
        done = namespace.exec(pod, "quorate", "--version")
        expect(done.returncode == 0 and not done.stderr, f"`kubectl exec {pod}` prints: {done.stderr}")
    passed("install")
    namespace.quorate("policy", "apply", "--file=-", stdin=POLICY)
    load = Load(namespace, follow("Connect"))

    with load.step("evict every pod as fast as the budgets allow"):
        for pod in (*identities(namespace, "node"), *identities(namespace, "gateway")):
            wait_for(f"the eviction of {pod}", partial(evict, pod))
    upgrade(load, directory)
    with load.step("lose a claim"):
        follow("Replace a lost volume")
    expect(max(node_ids(namespace)) == 4, "the node has not replaced its former self")
    scale(load)
    restore(load)

    follow("Uninstall")
    follow("Install", 1)
    with load.step("the reinstalled cluster remembers every charge"):
        pass
    follow("Uninstall")
