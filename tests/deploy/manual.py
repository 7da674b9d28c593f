"""Follows docs/operations/kubernetes.md word for word, under load through the gateway's Service."""

import json
import re
from collections import Counter
from functools import partial
from pathlib import Path

from caller import caller
from common import REPOSITORY, attempt, expect, passed, run, wait_for
from kubernetes import INSIDE, MACHINE, Namespace, kubectl, load_image
from traffic import Load, identities, node_ids, wait_until_healthy

PAGE = (REPOSITORY / "docs/operations/kubernetes.md").read_text()


def commands(heading: str, index: int = 0) -> str:
    """Returns one of the shell blocks below a heading of the page."""
    section = re.split(r"^#+ ", PAGE.split(f"# {heading}\n")[1], flags=re.MULTILINE)[0]
    return str(re.findall(r"```sh\n(.*?)```", section, flags=re.DOTALL)[index])


def follow(heading: str, index: int = 0) -> str:
    return run(*INSIDE, "bash", "-euo", "pipefail", "-c", commands(heading, index))


def evict(pod: str) -> str:
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    return kubectl("create", f"--raw=/api/v1/namespaces/default/pods/{pod}/eviction", "--filename=-", stdin=eviction)


def set_version(directory: Path, version: str) -> None:
    """Turns the chart into that of another release."""
    chart = directory / "deploy/helm/quorate/Chart.yaml"
    chart.write_text(re.sub(r"appVersion: .*", f'appVersion: "{version}"', chart.read_text()))


def upgrade(namespace: Namespace, load: Load, directory: Path) -> None:
    before, ca = identities(namespace, "pods", "node"), namespace.get("secret", "quorate-ca")["data"]
    set_version(directory, "next")
    with load.step("an upgrade is refused while a node is down"):
        kubectl("cordon", MACHINE)
        kubectl("delete", "pod", "quorate-0")
        refused = attempt(*INSIDE, "bash", "-ec", commands("Upgrade"))
        expect("pod quorate-0 is not ready" in refused.stderr, f"the upgrade was not refused: {refused.stderr}")
        kubectl("uncordon", MACHINE)
    kept = identities(namespace, "pods", "node").items() & before.items()
    expect(len(kept) == 2, "the refused upgrade has restarted a node")
    with load.step("upgrade"):
        follow("Upgrade")
    images = {pod["spec"]["containers"][0]["image"] for pod in namespace.pods("node")}
    expect([image.split(":")[1] for image in images] == ["next"], f"the nodes run {images}")
    expect(namespace.get("secret", "quorate-ca")["data"] == ca, "the upgrade has replaced the CA")


def refuse_another_ca(namespace: Namespace, load: Load) -> None:
    # Any CA but that of the nodes will do.
    other = namespace.gateway()["ca"]
    namespace.kubectl("create", "secret", "generic", "other", f"--from-literal=ca.crt={other}")
    with load.step("another CA is refused"):
        setting = "--set=tls.generated.caSecret=other"
        done = namespace.try_helm("upgrade", "quorate", "deploy/helm/quorate", "--reuse-values", setting)
        expect(done.returncode != 0 and "Rotate the CA" in done.stderr, f"{setting} was not refused: {done.stderr}")


def scale(namespace: Namespace, load: Load) -> None:
    before, ids = identities(namespace, "pods", "node"), node_ids(namespace)
    with load.step("scale from 3 to 5"):
        follow("Scale")
    expect(len(node_ids(namespace)) == 5, "the new nodes have not joined")
    refuse_another_ca(namespace, load)
    with load.step("scale from 5 to 3"):
        follow("Scale", 1)
    expect(node_ids(namespace) == ids, "the new nodes have not left")
    expect(identities(namespace, "pods", "node") == before, "scaling has restarted a node")


def restore(namespace: Namespace, load: Load) -> None:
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
    load = Load(namespace, partial(caller, namespace), follow("Connect"))

    with load.step("evict every pod as fast as the budgets allow"):
        for pod in (*identities(namespace, "pods", "node"), *identities(namespace, "pods", "gateway")):
            wait_for(f"the eviction of {pod}", partial(evict, pod))
    upgrade(namespace, load, directory)
    with load.step("lose a claim"):
        follow("Replace a lost volume")
    expect(max(node_ids(namespace)) == 4, "the node has not replaced its former self")
    scale(namespace, load)
    restore(namespace, load)

    follow("Uninstall")
    follow("Install", 1)
    with load.step("the reinstalled cluster remembers every charge"):
        pass
    follow("Uninstall")
