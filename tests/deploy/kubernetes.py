"""A real Kubernetes with one machine, in a Docker container that has no network. It pulls no image.

The container borrows the host's /usr, and runs the script `machine`. Nothing in it enforces network policies.
"""

import base64
import json
import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from common import REPOSITORY, Failure, Json, attempt, expect, run, wait_for

HERE = Path(__file__).resolve().parent
TOOLS = Path(os.environ.get("KUBERNETES_TOOLS", REPOSITORY / "target/kubernetes"))
PACKAGES = (
    *(f"kubernetes-{part}=1.34.3" for part in ("server", "node", "client")),
    *("kubernetes-helm=4.2.0", "etcd=3.4.16", "coredns=1.8.4", "cni-plugins=1.3.0"),
)
CONTAINER = f"quorate-kubernetes-{os.getpid()}"
MACHINE = "machine"
# Local volumes stand in for a provisioner. Each serves one claim, once.
VOLUMES = 40
# The custom resources that the chart can create: group, kind and plural.
CUSTOM_RESOURCES = (
    ("cert-manager.io", "Certificate", "certificates"),
    ("cert-manager.io", "Issuer", "issuers"),
    ("monitoring.coreos.com", "ServiceMonitor", "servicemonitors"),
    ("monitoring.coreos.com", "PrometheusRule", "prometheusrules"),
)
# The start of a command that runs on the machine, in the test's directory.
INSIDE = ("docker", "exec", "--interactive", CONTAINER)


def install_tools() -> None:
    if not (TOOLS / "bin/kubelet").exists():
        run("micromamba", "create", "--yes", "--quiet", "--prefix", TOOLS, "--channel=conda-forge", *PACKAGES)


def kubectl(*arguments: str | Path, stdin: str = "") -> str:
    return run(*INSIDE, "kubectl", *arguments, stdin=stdin)


def create(*objects: Json) -> None:
    kubectl("create", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


class Namespace:
    """A namespace that admits only pods that meet the Pod Security Standard `restricted`."""

    def __init__(self, name: str) -> None:
        self.name = name
        if name != "default":
            kubectl("create", "namespace", name)
        # `enforce` applies to pods, and `warn` to the objects that hold their templates.
        labels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
        kubectl("label", "namespace", name, *labels)
        wait_for("the namespace's account", lambda: self.get("serviceaccount", "default"))

    def kubectl(self, *arguments: str | Path, stdin: str = "") -> str:
        return kubectl("--namespace", self.name, "--warnings-as-errors", *arguments, stdin=stdin)

    def helm(self, *arguments: str | Path) -> str:
        return run(*INSIDE, "helm", "--namespace", self.name, *arguments)

    def try_helm(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return attempt(*INSIDE, "helm", "--namespace", self.name, *arguments)

    def get(self, *arguments: str) -> Json:
        found: Json = json.loads(self.kubectl("get", *arguments, "--output=json"))
        return found

    def pods(self, component: str) -> list[Json]:
        found: list[Json] = self.get("pods", f"--selector=app.kubernetes.io/component={component}")["items"]
        return found

    def exec(self, pod: str, *command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return attempt(*INSIDE, "kubectl", "--namespace", self.name, "exec", "-i", pod, "--", *command, stdin=stdin)

    def quorate(self, *arguments: str, stdin: str = "") -> str:
        """Runs the CLI in the first node's pod."""
        done = self.exec("quorate-0", "quorate", *arguments, stdin=stdin)
        expect(done.returncode == 0, f"quorate {' '.join(arguments)}: {done.stdout}{done.stderr}")
        return done.stdout.strip()

    def gateway(self) -> Json:
        """Returns the arguments of a `Server` for the gateway's Service."""
        listener = self.get("secrets", "--field-selector=metadata.name=quorate-gateway-listener")["items"]
        ca = base64.b64decode(listener[0]["data"]["ca.crt"]).decode() if listener else ""
        address = self.get("service", "quorate-gateway")["spec"]["clusterIP"]
        return {"address": address, "port": 8080, "ca": ca, "name": f"quorate-gateway.{self.name}.svc"}

    def delete(self) -> None:
        kubectl("delete", "namespace", self.name, "--wait=false")


def load_image(image: str, *names: str) -> None:
    """Copies one of Docker's images to the machine, where it gets `names`."""
    with subprocess.Popen(["docker", "save", image], stdout=subprocess.PIPE) as save:
        images = (*INSIDE, "ctr", "--namespace=k8s.io", "images")
        subprocess.run([*images, "import", "-"], stdin=save.stdout, stdout=subprocess.DEVNULL, check=True)
    run(*images, "tag", f"docker.io/library/{image}", *names)


def import_image(root: Path, image: str, cleanup: ExitStack, *options: str) -> None:
    archive = shutil.make_archive(str(root), "tar", root)
    run("docker", "import", *options, archive, image)
    cleanup.callback(attempt, "docker", "image", "rm", image)


def start_machine(directory: Path, cleanup: ExitStack) -> None:
    root, state, image = directory / "root", directory / "state", f"{CONTAINER}:machine"
    for name in ("etc", "tmp", "root", "run", "var"):
        (root / name).mkdir(parents=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    (root / "var/run").symlink_to("../run")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/bash\n")
    (root / "etc/machine-id").write_text(secrets.token_hex(16))
    shutil.copy("/etc/protocols", root / "etc")
    import_image(root, image, cleanup)
    for volume in range(VOLUMES):
        (state / f"lib/volumes/{volume}/lost+found").mkdir(parents=True)
    run(
        *("docker", "run", "--detach", "--name", CONTAINER, "--hostname", MACHINE, "--workdir", directory),
        *("--network=none", "--cgroupns=private", "--tmpfs=/run:exec"),
        *(f"--cap-add={name}" for name in ("SYS_ADMIN", "NET_ADMIN", "SYS_PTRACE", "DAC_READ_SEARCH")),
        *(f"--security-opt={name}=unconfined" for name in ("seccomp", "apparmor", "systempaths")),
        *(f"--volume={path}:{path}:ro" for path in ("/usr", "/etc/alternatives", HERE, TOOLS)),
        *(f"--volume={directory}:{directory}", f"--volume={state}/lib:/var/lib"),
        *("--env=HOME=/root", f"--env=KUBECONFIG={state}/kubeconfig", f"--env=PATH={TOOLS}/bin:/usr/sbin:/usr/bin"),
        *(image, HERE / "machine", state, TOOLS),
    )
    cleanup.callback(attempt, "docker", "rm", "--force", CONTAINER)


def load_busybox(directory: Path, cleanup: ExitStack) -> None:
    """Makes the image of the pods' sandboxes, which also stands in for the public one of BusyBox."""
    programs, image = directory / "busybox/bin", f"{CONTAINER}:busybox"
    programs.mkdir(parents=True)
    shutil.copy("/bin/busybox", programs)
    for name in ("sh", "sleep", "cat", "ls", "tail"):
        (programs / name).symlink_to("busybox")
    idle = ["sh", "-c", "trap exit TERM; sleep 86400 & wait"]
    import_image(programs.parent, image, cleanup, "--change=ENV PATH=/bin", f"--change=CMD {json.dumps(idle)}")
    wait_for("containerd", lambda: run(*INSIDE, "ctr", "version"))
    load_image(image, "docker.io/library/sandbox:1", "docker.io/library/busybox:1.37")


def create_volumes() -> None:
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "ssd", "annotations": default},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    spec = {
        "storageClassName": "ssd",
        "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"],
        "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
    }
    volumes = (
        {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": f"volume-{volume}"},
            "spec": {**spec, "local": {"path": f"/var/lib/volumes/{volume}"}},
        }
        for volume in range(VOLUMES)
    )
    create(storage_class, *volumes)


def permissive_definitions() -> Iterator[Json]:
    """Yields definitions of the chart's custom resources that accept any content."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    header = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    for group, kind, plural in CUSTOM_RESOURCES:
        spec = {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        yield {**header, "metadata": {"name": f"{plural}.{group}"}, "spec": spec}


def define_custom_resources(definitions: Path | None) -> None:
    """Installs the definitions in a directory, or else ones that accept any content."""
    if definitions:
        for file in sorted(definitions.iterdir()):
            kubectl("create", "--filename=-", stdin=file.read_text())
    else:
        create(*permissive_definitions())
    wait_for("custom resources", lambda: kubectl("wait", "crd", "--all", "--for=condition=Established"))


def print_pods() -> None:
    print(attempt(*INSIDE, "kubectl", "get", "pods", "--all-namespaces", "--output=wide").stdout)
    print(attempt(*INSIDE, "kubectl", "get", "events", "--all-namespaces", "--field-selector=type=Warning").stdout)
    for pod in json.loads(kubectl("get", "pods", "--all-namespaces", "--output=json"))["items"]:
        name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        logs = attempt(*INSIDE, "kubectl", "--namespace", namespace, "logs", name, "--all-containers", "--tail=20")
        print(f"--- {namespace}/{name}\n{logs.stdout}{logs.stderr}")


@contextmanager
def kubernetes() -> Iterator[Path]:
    """Runs the cluster, and yields the directory in which commands run. It has a copy of `deploy`."""
    install_tools()
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        shutil.copytree(REPOSITORY / "deploy", directory / "deploy")
        start_machine(directory, cleanup)
        load_busybox(directory, cleanup)
        wait_for("the machine", lambda: kubectl("wait", f"node/{MACHINE}", "--for=condition=Ready", "--timeout=1s"))
        kubectl("label", "node", MACHINE, "disk=ssd", "topology.kubernetes.io/zone=a")
        create_volumes()
        try:
            yield directory
        except Failure:
            print_pods()
            raise
