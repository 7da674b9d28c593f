"""A Kubernetes API server with etcd on loopback. It validates and stores objects, but nothing acts on them."""

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from common import Json, free_port, run, wait_for

# The custom resources that the chart can create: group, kind and plural.
CUSTOM_RESOURCES = (
    ("cert-manager.io", "Certificate", "certificates"),
    ("cert-manager.io", "Issuer", "issuers"),
    ("monitoring.coreos.com", "ServiceMonitor", "servicemonitors"),
    ("monitoring.coreos.com", "PrometheusRule", "prometheusrules"),
)


class Namespace:
    """A namespace that admits only pods that meet the Pod Security Standard `restricted`."""

    def __init__(self, kubeconfig: Path, name: str) -> None:
        self.name = name
        self.options = ("--kubeconfig", str(kubeconfig), "--namespace", name)
        self.kubectl("create", "namespace", name)
        # `enforce` applies to pods, and `warn` to the objects that hold their templates.
        labels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
        self.kubectl("label", "namespace", name, *labels)

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return run("kubectl", *self.options, "--warnings-as-errors", *arguments, stdin=stdin)

    def helm(self, *arguments: str | Path) -> str:
        return run("helm", *self.options, *arguments)

    def get(self, kind: str, name: str = "") -> Json:
        found: Json = json.loads(self.kubectl("get", kind, *filter(None, [name]), "--output", "json"))
        return found


def define_custom_resources(kubeconfig: Path, definitions: Path | None) -> None:
    """Installs the definitions in a directory, or else ones that accept any content."""
    kubectl = ("kubectl", "--kubeconfig", kubeconfig)
    if definitions:
        run(*kubectl, "create", "--filename", definitions)
    else:
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        for group, kind, plural in CUSTOM_RESOURCES:
            definition = {
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "CustomResourceDefinition",
                "metadata": {"name": f"{plural}.{group}"},
                "spec": {
                    "group": group,
                    "scope": "Namespaced",
                    "names": {"kind": kind, "plural": plural},
                    "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
                },
            }
            run(*kubectl, "create", "--filename", "-", stdin=json.dumps(definition))
    wait_for("custom resources", lambda: run(*kubectl, "wait", "crd", "--all", "--for", "condition=Established"))


@contextmanager
def api_server(directory: Path) -> Iterator[Path]:
    """Starts the server with its files in `directory`, and yields the path of a kubeconfig."""
    etcd, peer, port = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}", free_port()
    key, tokens, kubeconfig = directory / "accounts.key", directory / "tokens.csv", directory / "kubeconfig"
    token = secrets.token_hex()
    run("openssl", "genrsa", "-out", key, "2048")
    tokens.write_text(f"{token},admin,admin,system:masters\n")
    server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(directory / "apiserver.crt")}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    kubeconfig.touch(mode=0o600)
    kubeconfig.write_text(json.dumps(config))
    commands = {
        "etcd": [
            f"--data-dir={directory / 'etcd'}",
            f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}",
            f"--listen-peer-urls={peer}",
        ],
        "kube-apiserver": [
            f"--etcd-servers={etcd}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--secure-port={port}",
            f"--cert-dir={directory}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--service-account-issuer=https://127.0.0.1",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            # In a dry run, a pod's account does not exist.
            "--disable-admission-plugins=ServiceAccount",
        ],
    }
    with ExitStack() as cleanup:
        for program, arguments in commands.items():
            log = cleanup.enter_context((directory / f"{program}.log").open("w"))
            process = cleanup.enter_context(subprocess.Popen([program, *arguments], stdout=log, stderr=log))
            cleanup.callback(process.kill)
        wait_for("the API server", lambda: run("kubectl", "--kubeconfig", kubeconfig, "get", "--raw", "/readyz"))
        yield kubeconfig
