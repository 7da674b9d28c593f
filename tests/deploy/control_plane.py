"""A real API server with etcd and the Job controller, on loopback. It needs neither root nor Docker.

It has no kubelet, and by default no StatefulSet controller. A test then creates the nodes' pods and sets their state, so
it can hold a rolling update at any point. No hook could run there, so `Release` skips them.
"""

import base64
import json
import os
import secrets
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from common import REPOSITORY, Json, attempt, expect, free_port, run, wait_for
from kubernetes import TOOLS, install_tools, permissive_definitions

CHART = REPOSITORY / "deploy/helm/quorate"
HELM = os.environ.get("HELM", str(TOOLS / "bin/helm"))
KUBECTL = TOOLS / "bin/kubectl"
# Release 0.7.0.
RELEASED = "5c7b01c5"

# The states of a node's container, as a kubelet reports them.
RUNNING: Json = {"state": {"running": {}}}
READY: Json = {**RUNNING, "ready": True}
CRASHED: Json = {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": 1}}}
REMOVED: Json = {**CRASHED, "lastState": {"terminated": {"exitCode": 3}}}


def start(cleanup: ExitStack, log: Path, *command: str | Path) -> subprocess.Popen[bytes]:
    """Starts a server, which `cleanup` kills."""
    with log.open("wb") as output:
        process = cleanup.enter_context(subprocess.Popen(command, stdout=output, stderr=output))
    cleanup.callback(process.kill)
    return process


def as_list(objects: Iterable[Json]) -> str:
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": list(objects)})


@contextmanager
def released_chart() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        run("git", "-C", REPOSITORY, "archive", f"--output={directory}/chart.tgz", f"{RELEASED}:deploy/helm", "quorate")
        run("tar", "--extract", "--file", f"{directory}/chart.tgz", "--directory", directory)
        yield Path(directory, "quorate")


@contextmanager
def control_plane(*controllers: str) -> Iterator[Path]:
    """Runs the servers with further `controllers`, points Helm and kubectl at them, and yields a temporary directory."""
    install_tools()
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        port, token, key, config = free_port(), secrets.token_hex(16), directory / "accounts.key", directory / "config"
        clients, peers = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
        (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        run("openssl", "genrsa", "-out", key, "2048")
        server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(directory / "apiserver.crt")}
        settings = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
        }
        config.touch(0o600)
        config.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **settings}))
        # These variables could name another cluster, or give the nodes other settings.
        for name in [name for name in os.environ if name.startswith(("HELM_", "QUORATE_"))]:
            del os.environ[name]
        os.environ.update(KUBECONFIG=str(config), KUBECACHEDIR=str(directory / "cache"), HELM_MAX_HISTORY="0")

        start(
            *(cleanup, directory / "etcd.log", TOOLS / "bin/etcd", f"--data-dir={directory}/etcd"),
            *(f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}", f"--listen-peer-urls={peers}"),
        )
        start(
            *(cleanup, directory / "apiserver.log", TOOLS / "bin/kube-apiserver", f"--etcd-servers={clients}"),
            # This etcd is too old for the watch cache.
            "--watch-cache=false",
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={port}"),
            *("--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/22"),
            *(f"--cert-dir={directory}", f"--token-auth-file={directory}/tokens.csv", "--authorization-mode=RBAC"),
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
            "--service-account-issuer=https://kubernetes.default.svc",
        )
        wait_for("the API server", lambda: run(KUBECTL, "get", "--raw=/readyz"))
        run(KUBECTL, "create", "--filename=-", stdin=as_list(permissive_definitions()))
        wait_for("custom resources", lambda: run(KUBECTL, "wait", "crd", "--all", "--for=condition=Established"))
        start(
            *(cleanup, directory / "controllers.log", TOOLS / "bin/kube-controller-manager", f"--kubeconfig={config}"),
            *(f"--controllers={name}-controller" for name in ("job", "garbage-collector", *controllers)),
            *("--leader-elect=false", "--secure-port=0"),
        )
        yield directory


class Release:
    """A release named `quorate`, in a namespace of its own that admits only `restricted` pods."""

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace, "labels": labels}})

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return run(KUBECTL, "--namespace", self.namespace, *arguments, stdin=stdin)

    def helm(self, *arguments: str | Path) -> tuple[str | Path, ...]:
        """Returns a command line."""
        return (HELM, "--namespace", self.namespace, *arguments)

    def apply(self, *objects: Json) -> None:
        self.kubectl("apply", "--filename=-", stdin=as_list(objects))

    def get(self, *arguments: str) -> Json:
        """Returns an object, which is empty if it does not exist."""
        found: Json = json.loads(self.kubectl("get", *arguments, "--ignore-not-found", "--output=json") or "{}")
        return found

    def replicas(self) -> int:
        return int(self.get("statefulset", "quorate")["spec"]["replicas"])

    def read_secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(text).decode() for key, text in self.get("secret", name).get("data", {}).items()}

    def write_secret(self, name: str, files: Mapping[str, str], annotations: Mapping[str, str] = {}) -> None:
        metadata = {"name": name, "annotations": dict(annotations)}
        self.apply({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": dict(files)})

    def install(self, *settings: str, chart: Path = CHART) -> None:
        """Installs the chart, and makes all its nodes ready."""
        run(*self.helm("install", "quorate", chart, "--no-hooks", *(f"--set={setting}" for setting in settings)))
        self.roll()

    def upgrade_command(self, *settings: str) -> tuple[str | Path, ...]:
        values = (f"--set={setting}" for setting in settings)
        return self.helm("upgrade", "quorate", CHART, "--reuse-values", "--no-hooks", *values)

    def upgrade(self, *settings: str) -> str:
        return run(*self.upgrade_command(*settings))

    def allows(self, *settings: str) -> None:
        """Expects that the chart would accept an upgrade."""
        run(*self.upgrade_command(*settings), "--dry-run=server")

    def refuses(self, *settings: str, saying: Iterable[str]) -> None:
        """Expects that an upgrade fails with these parts in its message, and changes nothing."""
        versions = ("get", "statefulsets,secrets,configmaps", "--output=jsonpath={..resourceVersion}")
        before = self.kubectl(*versions)
        done = attempt(*self.upgrade_command(*settings))
        expect(done.returncode != 0, f"{self.namespace}: {settings} is not refused")
        for part in saying:
            expect(part in done.stderr, f"{self.namespace}: the refusal of {settings} lacks {part!r}: {done.stderr}")
        expect(self.kubectl(*versions) == before, f"{self.namespace}: the refusal of {settings} has changed an object")

    def roll(self, *ordinals: int, state: Json = READY) -> None:
        """Replaces some of the nodes' pods, or else all, with ones from the StatefulSet's current template."""
        spec = self.get("statefulset", "quorate")["spec"]
        template = spec["template"]
        old = [f"quorate-{n}" for n in ordinals] or ["--selector=app.kubernetes.io/component=node"]
        self.kubectl("delete", "pods", "--ignore-not-found", "--wait=false", *old)
        ordinals = ordinals or tuple(range(spec["replicas"]))
        template["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
        pod = {"apiVersion": "v1", "kind": "Pod", **template}
        self.apply(*({**pod, "metadata": {**template["metadata"], "name": f"quorate-{n}"}} for n in ordinals))
        self.report(*ordinals, state=state)

    def report(self, *ordinals: int, state: Json) -> None:
        """Sets the state of some of the nodes' pods."""
        container = {"name": "node", "image": "quorate", "imageID": "", "restartCount": 0, "ready": False, **state}
        condition = {"type": "Ready", "status": str(container["ready"])}
        status = {"phase": "Running", "conditions": [condition], "containerStatuses": [container]}
        self.set_status(status, *(f"quorate-{n}" for n in ordinals))

    def set_status(self, status: Json, *pods: str) -> None:
        self.kubectl(
            "patch", "pods", *pods, "--subresource=status", "--type=merge", "-p", json.dumps({"status": status})
        )
