"""Runs the pods of an installed release as Docker containers, in place of Kubernetes' controllers and kubelet.

Commands, variables, volumes, users, memory limits, probes and DNS names all come from the objects in the API server.
Unlike Kubernetes, it gives each container of a pod its own network address, and enforces no network policy.
"""

import base64
import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from api_server import Namespace
from common import Failure, Json, Server, attempt, expect, inspect, ip_address, run, wait_for


@dataclass(frozen=True)
class Pod:
    """A started pod: its Docker container, and its spec."""

    container: str
    spec: Json

    def probe(self, kind: str) -> bool:
        (container,) = self.spec["containers"]
        request = container[f"{kind}Probe"]["httpGet"]
        (port,) = (port["containerPort"] for port in container["ports"] if port["name"] == request["port"])
        return Server(ip_address(self.container), port).status(request["path"]) == 200

    def wait_until_ready(self) -> None:
        wait_for(f"{self.container} to be ready", lambda: self.probe("readiness"))

    def exec(self, *command: str) -> str:
        return run("docker", "exec", self.container, *command)

    def stop(self) -> int:
        """Stops the pod within its grace period, and returns its exit code."""
        run("docker", "stop", "-t", str(self.spec["terminationGracePeriodSeconds"]), self.container)
        return int(inspect(self.container)["State"]["ExitCode"])


class Machine:
    """Runs a namespace's pods on one Docker network, with their volumes in `directory`."""

    def __init__(self, namespace: Namespace, directory: Path) -> None:
        self.namespace = namespace
        self.directory = directory
        self.network = f"quorate-test-{os.getpid()}-{namespace.name}"
        self.containers: set[str] = set()

    @contextmanager
    def running(self) -> Iterator[None]:
        run("docker", "network", "create", self.network)
        try:
            yield
        except Failure:
            for container in sorted(self.containers):
                logs = attempt("docker", "logs", "--tail", "20", container)
                print(f"--- {container}\n{logs.stdout}{logs.stderr}")
            raise
        finally:
            attempt("docker", "rm", "--force", *self.containers)
            run("docker", "network", "rm", self.network)

    def claim(self, name: str) -> Path:
        """Returns the directory of a persistent volume claim."""
        path = self.directory / "claims" / self.namespace.name / name
        (path / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        return path

    def start_node(self, stateful_set: Json, ordinal: int) -> Pod:
        spec = stateful_set["spec"]
        name = f"{stateful_set['metadata']['name']}-{ordinal}"
        claims = [claim["metadata"]["name"] for claim in spec["volumeClaimTemplates"]]
        volumes = {claim: self.claim(f"{claim}-{name}") for claim in claims}
        return self.start(name, spec["template"], volumes, spec["serviceName"])

    def complete(self, name: str, template: Json) -> None:
        """Runs a pod that must exit with code 0."""
        code = run("docker", "wait", self.start(name, template).container)
        expect(code == "0", f"{name} exited with code {code}")

    def start(self, name: str, template: Json, claims: dict[str, Path] | None = None, subdomain: str = "") -> Pod:
        """Runs a pod's init containers, and starts its container. It replaces an earlier pod of this name."""
        spec = template["spec"]
        volumes = {volume["name"]: self.volume(volume) for volume in spec.get("volumes") or []} | (claims or {})
        for directory in volumes.values():
            directory.chmod(0o2770)
            for path in (directory, *directory.iterdir()):
                os.chown(path, -1, spec["securityContext"]["fsGroup"])
        for container in spec.get("initContainers", []):
            run("docker", "run", "--rm", "--network", "none", *self.arguments(name, spec, container, volumes))

        container_name = f"{self.network}-{name}"
        attempt("docker", "rm", "--force", container_name)
        self.containers.add(container_name)
        aliases = (f"--network-alias={host}" for host in self.hosts(name, template["metadata"]["labels"], subdomain))
        (container,) = spec["containers"]
        arguments = self.arguments(name, spec, container, volumes)
        run("docker", "run", "--detach", "--name", container_name, "--network", self.network, *aliases, *arguments)
        return Pod(container_name, spec)

    def hosts(self, name: str, labels: Json, subdomain: str) -> Iterator[str]:
        """Yields the names that Services give to a pod."""
        for service in self.namespace.get("services")["items"]:
            host = f"{service['metadata']['name']}.{self.namespace.name}.svc"
            if service["spec"]["selector"].items() <= labels.items():
                yield host
                if service["metadata"]["name"] == subdomain and service["spec"].get("publishNotReadyAddresses"):
                    yield f"{name}.{host}.cluster.local"

    def volume(self, volume: Json) -> Path:
        if "persistentVolumeClaim" in volume:
            claim = self.namespace.get("pvc", volume["persistentVolumeClaim"]["claimName"])
            return self.claim(claim["metadata"]["name"])
        directory = Path(tempfile.mkdtemp(dir=self.directory))
        (kind,) = volume.keys() - {"name"}
        if kind == "emptyDir":
            return directory
        # As in Kubernetes, each file is a link through `..data`.
        (directory / "..data").mkdir()
        for source in volume[kind].get("sources", [{kind: volume[kind]}]):
            for name, content in self.files(source).items():
                (directory / "..data" / name).write_bytes(content)
                (directory / "..data" / name).chmod(volume[kind]["defaultMode"])
                (directory / name).symlink_to(f"..data/{name}")
        return directory

    def files(self, source: Json) -> dict[str, bytes]:
        ((kind, reference),) = source.items()
        data = self.namespace.get(kind.lower(), reference.get("secretName") or reference["name"])["data"]
        files = {key: base64.b64decode(text) if kind == "secret" else text.encode() for key, text in data.items()}
        return {item["path"]: files[item["key"]] for item in reference["items"]} if "items" in reference else files

    def environment(self, pod_name: str, container: Json) -> dict[str, str]:
        fields = {"metadata.name": pod_name, "metadata.labels['topology.kubernetes.io/zone']": ""}
        env: dict[str, str] = {}
        for variable in container.get("env", []):
            match variable.get("valueFrom"):
                case {"fieldRef": {"fieldPath": path}}:
                    value = fields[path]
                case {"configMapKeyRef": {"name": name, "key": key}}:
                    value = self.namespace.get("configmap", name)["data"][key]
                case _:
                    value = re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], variable["value"])
            env[variable["name"]] = value
        return env

    def arguments(self, pod_name: str, spec: Json, container: Json, volumes: dict[str, Path]) -> list[str]:
        """Returns the arguments of `docker run` for a container."""
        user, rights = spec["securityContext"], container["securityContext"]
        return [
            f"--user={user['runAsUser']}:{user['runAsGroup']}",
            f"--group-add={user['fsGroup']}",
            f"--read-only={rights['readOnlyRootFilesystem']}",
            f"--security-opt=no-new-privileges={not rights['allowPrivilegeEscalation']}",
            *(f"--cap-drop={capability}" for capability in rights["capabilities"]["drop"]),
            f"--memory={container['resources']['limits']['memory']}B",
            "--no-healthcheck",
            *(f"--env={name}={value}" for name, value in self.environment(pod_name, container).items()),
            *(
                f"--volume={volumes[mount['name']]}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"
                for mount in container.get("volumeMounts") or []
            ),
            container["image"],
            *container["command"],
            *container.get("args", []),
        ]
