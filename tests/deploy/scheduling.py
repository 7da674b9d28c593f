"""Asks the real scheduler to place the pods on three machines of unequal size. The machines exist only as objects."""

import json

from common import Json, expect, passed, wait_for
from kubernetes import Namespace, create, kubectl

# The CPUs, the memory in GiB and the zone of each machine. The large one alone fits all pods best.
MACHINES = {"large": (64, 256, "a"), "medium": (4, 16, "a"), "small": (2, 4, "b")}
# No kubelet reports for these machines, so they are tainted.
PLACEMENT = {"nodeSelector": {"pool": "unequal"}, "tolerations": [{"operator": "Exists"}]}


def machine(name: str, has_zone: bool) -> Json:
    cpus, memory, zone = MACHINES[name]
    labels = {"kubernetes.io/hostname": name, "pool": "unequal"}
    size = {"cpu": str(cpus), "memory": f"{memory}Gi", "pods": "110"}
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": labels | ({"topology.kubernetes.io/zone": zone} if has_zone else {})},
        "status": {"capacity": size, "allocatable": size},
    }


def placed(namespace: Namespace, component: str, count: int) -> set[str]:
    """Waits until the component's pods are scheduled, and returns their machines."""

    def machines() -> list[str]:
        return [pod["spec"]["nodeName"] for pod in namespace.pods(component) if "nodeName" in pod["spec"]]

    wait_for(f"{count} scheduled pods", lambda: len(machines()) == count)
    return set(machines())


def check_scheduling() -> None:
    for name, has_zones in (("without-zones", False), ("with-zones", True)):
        namespace = Namespace(name)
        create(*(machine(name, has_zones) for name in MACHINES))
        values = (f"--set-json={part}={json.dumps(PLACEMENT)}" for part in ("node", "gateway"))
        namespace.helm("install", "quorate", "deploy/helm/quorate", "--no-hooks", *values)
        for component, count in (("node", 3), ("gateway", 2)):
            machines = placed(namespace, component, count)
            expect(len(machines) == count, f"{name}, the {count} {component} pods share {machines}")
        namespace.helm("uninstall", "quorate")
        kubectl("delete", "--namespace", name, "pods", "--all", "--force")
        kubectl("delete", "nodes", *MACHINES)
        namespace.delete()
        passed(f"the pods land on different machines {name.replace('-', ' ')}")
