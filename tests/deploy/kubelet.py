"""Stands in for a kubelet: runs the pods of one namespace as processes on loopback.

It rewrites a pod's paths to temporary directories, and the nodes' names to ports. Like a real kubelet, it resolves
variables only at each start of a container, updates mounted ConfigMaps after a delay and not once the pod is deleted,
and runs the preStop hook before SIGTERM.
"""

import base64
import http.client
import json
import re
import ssl
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from common import Json, Server, expect, free_port

MACHINE = "machine"
POLL_SECONDS = 0.5
RESTART_SECONDS = 3
VOLUME_DELAY_SECONDS = 20
LOG_LINES = 200


class Api:
    """A client of the API server in `directory`. It is much cheaper than kubectl."""

    def __init__(self, directory: Path) -> None:
        config = json.loads((directory / "config").read_text())
        self.port = int(config["clusters"][0]["cluster"]["server"].rsplit(":", 1)[1])
        self.token = config["users"][0]["user"]["token"]
        self.context = ssl.create_default_context(cafile=directory / "apiserver.crt")

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        """Returns the answer, which is empty if the object is gone or has been replaced."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=self.context, timeout=60)
        try:
            connection.request(method, f"/api/v1/{path}", json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            answer: Json = json.load(response)
        finally:
            connection.close()
        expect(response.status < 300 or response.status in (404, 409), f"{method} {path}: {answer}")
        return answer if response.status < 300 else {}


class Missing(Exception):
    """A pod needs an object that does not exist yet."""


class Pod(threading.Thread):
    """Runs one pod, whose only container is its first, until the pod ends or is deleted."""

    def __init__(self, kubelet: "Kubelet", pod: Json) -> None:
        super().__init__(name=pod["metadata"]["name"])
        self.kubelet, self.latest, self.spec = kubelet, pod, pod["spec"]
        self.uid, self.container = pod["metadata"]["uid"], pod["spec"]["containers"][0]
        self.root = kubelet.directory / "pods" / f"{self.name}-{self.uid}"
        self.root.mkdir(parents=True)
        self.log = self.root / "log"
        self.log.touch()
        self.volumes: dict[str, Path] = {}
        # The variables of the container that was started last. Commands in that container inherit them.
        self.env: dict[str, str] = {}
        self.reported: Json = {}
        self.restarts = 0
        self.last_state: Json = {}
        self.is_gone = False

    def port(self, port: int) -> int:
        return self.kubelet.ports[self.name, port]

    def is_deleted(self) -> bool:
        return self.is_gone or "deletionTimestamp" in self.latest["metadata"]

    def has_image(self) -> bool:
        return bool(self.latest["spec"]["containers"][0]["image"] == self.container["image"])

    def read(self, kind: str, name: str, reference: Json) -> dict[str, str]:
        found = self.kubelet.call("GET", f"{kind}/{name}")
        if not found and not reference.get("optional"):
            raise Missing(name)
        data: dict[str, str] = found.get("data", {})
        if kind == "secrets":
            return {key: base64.b64decode(text).decode() for key, text in data.items()}
        return {key: self.kubelet.localize(text) for key, text in data.items()}

    def mount(self) -> None:
        for volume in self.spec.get("volumes", []):
            directory = self.root / volume["name"]
            if claim := volume.get("persistentVolumeClaim"):
                uid = self.kubelet.call("GET", f"persistentvolumeclaims/{claim['claimName']}")["metadata"]["uid"]
                directory = self.kubelet.directory / "claims" / uid
            directory.mkdir(parents=True, exist_ok=True)
            self.volumes[volume["name"]] = directory
            if source := volume.get("secret"):
                files = self.read("secrets", source["secretName"], source)
            elif source := volume.get("configMap"):
                files = self.read("configmaps", source["name"], source)
            else:
                continue
            if "items" in source:
                files = {item["path"]: files[item["key"]] for item in source["items"] if item["key"] in files}
            for path in directory.iterdir():
                if path.name not in files:
                    path.unlink()
            for name, text in files.items():
                if not (directory / name).exists() or (directory / name).read_text() != text:
                    (self.root / "new").touch(0o600)
                    (self.root / "new").write_text(text)
                    (self.root / "new").replace(directory / name)

    def localize(self, container: Json, text: str) -> str:
        for mount in container.get("volumeMounts", []):
            text = re.sub(rf"(^|(?<==)){mount['mountPath']}(?=/|$)", str(self.volumes[mount["name"]]), text)
        text = re.sub(r"^0\.0\.0\.0:(\d+)$", lambda match: f"127.0.0.1:{self.port(int(match[1]))}", text)
        text = re.sub(r"^--host=.*", "--host=127.0.0.1", "127.0.0.1" if text == "0.0.0.0" else text)
        return self.kubelet.localize(text)

    def environment(self, container: Json) -> dict[str, str]:
        env = {}
        for entry in container.get("env", []):
            source = entry.get("valueFrom", {})
            if reference := source.get("configMapKeyRef"):
                if (text := self.read("configmaps", reference["name"], reference).get(reference["key"])) is not None:
                    env[entry["name"]] = text
            elif reference := source.get("fieldRef"):
                env[entry["name"]] = self.name if reference["fieldPath"] == "metadata.name" else ""
            else:
                env[entry["name"]] = self.localize(container, entry["value"].replace("$(POD_NAME)", self.name))
        if container["name"] == "gateway":
            defaults = {"PORT": 8080, "GRPC_PORT": 8081, "DEBUG_PORT": 6070}
            env |= {name: str(self.port(port)) for name, port in defaults.items()}
        return env

    def command(self, container: Json, words: list[str]) -> list[str]:
        programs = self.kubelet.images.get(container["image"], self.kubelet.programs)
        return [str(programs / words[0]), *(self.localize(container, word) for word in words[1:])]

    def spawn(self, container: Json, words: list[str] | None = None) -> subprocess.Popen[bytes]:
        command = self.command(container, words or container["command"] + container.get("args", []))
        if not words:
            self.env = self.environment(container)
        with self.log.open("ab") as log:
            return subprocess.Popen(command, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def report(self, phase: str, state: Json, is_ready: bool = False) -> None:
        container = {"name": self.container["name"], "image": self.container["image"], "imageID": ""}
        container |= {"state": state, "lastState": self.last_state, "restartCount": self.restarts, "ready": is_ready}
        status = {"phase": phase, "containerStatuses": [container]}
        if status != self.reported:
            self.reported = status
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            conditions = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}]
            change = {"metadata": {"uid": self.uid}, "status": {**status, "conditions": conditions}}
            if not self.is_gone:
                self.kubelet.call("PATCH", f"pods/{self.name}/status", change)

    def probe(self) -> bool:
        if not (request := self.container.get("readinessProbe", {}).get("httpGet")):
            return True
        (port,) = (port["containerPort"] for port in self.container["ports"] if port["name"] == request["port"])
        return Server("127.0.0.1", self.port(port)).status(request["path"]) == 200

    def stop(self, process: subprocess.Popen[bytes]) -> None:
        if command := self.container.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command"):
            deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
            with self.spawn(self.container, command) as hook:
                while hook.poll() is None and process.poll() is None and not self.is_gone:
                    if time.monotonic() > deadline:
                        break
                    time.sleep(0.1)
                hook.kill()
        process.kill() if self.is_gone else process.terminate()

    def run_container(self) -> int:
        with self.spawn(self.container) as process:
            try:
                is_ready, mounted = False, time.monotonic()
                while process.poll() is None and not self.is_deleted() and self.has_image():
                    is_ready = is_ready or self.probe()
                    self.report("Running", {"running": {}}, is_ready)
                    if time.monotonic() - mounted > VOLUME_DELAY_SECONDS:
                        mounted = time.monotonic()
                        self.mount_if_possible()
                    time.sleep(POLL_SECONDS)
                if process.poll() is None:
                    self.stop(process)
                return process.wait()
            finally:
                process.kill()

    def mount_if_possible(self) -> bool:
        try:
            self.mount()
        except Missing:
            return False
        return True

    def run_containers(self) -> int:
        """Returns the last exit code."""
        while not self.is_deleted() and not self.mount_if_possible():
            time.sleep(POLL_SECONDS)
        for container in self.spec.get("initContainers", []):
            if not self.is_deleted() and (code := self.spawn(container).wait()):
                return code
        code = 1
        while not self.is_deleted():
            if self.has_image():
                try:
                    code = self.run_container()
                except Missing:
                    time.sleep(POLL_SECONDS)
                    continue
                if self.spec["restartPolicy"] == "Never" or (self.spec["restartPolicy"], code) == ("OnFailure", 0):
                    break
                self.last_state, self.restarts = {"terminated": {"exitCode": code}}, self.restarts + 1
                self.report("Running", {"waiting": {"reason": "CrashLoopBackOff"}})
            if not self.is_deleted():
                time.sleep(RESTART_SECONDS)
        return code

    def run(self) -> None:
        binding = {"metadata": {"name": self.name, "uid": self.uid}, "target": {"name": MACHINE}}
        self.kubelet.call("POST", f"pods/{self.name}/binding", binding)
        code = self.run_containers()
        self.report("Failed" if code else "Succeeded", {"terminated": {"exitCode": code}})
        while not self.is_deleted():
            time.sleep(POLL_SECONDS)
        if not self.is_gone:
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
            self.kubelet.call("DELETE", f"pods/{self.name}", options)


class Kubelet:
    """Runs the programs in `programs` for every image but those in `images`."""

    def __init__(self, directory: Path, namespace: str, programs: Path, images: Mapping[str, Path]) -> None:
        self.api, self.directory, self.namespace = Api(directory), directory, namespace
        self.programs, self.images = programs, images
        self.ports = defaultdict[tuple[str, int], int](free_port)
        self.pods: dict[str, Pod] = {}
        # Threads share the nodes' ports, so they are chosen first.
        self.nodes = {f"quorate-{n}": self.ports[f"quorate-{n}", 7600] for n in range(6)}

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        return self.api.call(method, f"namespaces/{self.namespace}/{path}", body)

    def localize(self, text: str) -> str:
        name = rf"(quorate-\d)\.quorate-headless\.{self.namespace}\.svc\.cluster\.local:7600"
        text = re.sub(name, lambda match: f"127.0.0.1:{self.nodes[match[1]]}", text)
        expect(".svc" not in text, f"a pod names an address of no node: {text}")
        return text

    def named(self, prefix: str) -> list[Pod]:
        """Returns the existing pods whose names have this prefix, oldest first."""
        return [pod for pod in list(self.pods.values()) if pod.name.startswith(prefix) and not pod.is_gone]

    def watch(self, is_over: threading.Event) -> None:
        while not is_over.wait(POLL_SECONDS):
            existing = {pod["metadata"]["uid"]: pod for pod in self.call("GET", "pods").get("items", [])}
            for uid, pod in existing.items():
                if uid not in self.pods:
                    self.pods[uid] = Pod(self, pod)
                    self.pods[uid].start()
            for uid, running in self.pods.items():
                running.latest, running.is_gone = existing.get(uid, running.latest), uid not in existing

    def serve_logs(self) -> ThreadingHTTPServer:
        """Registers the machine, so that the API server finds the logs that Helm prints for a failed hook."""
        named = self.named

        class Logs(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                pod, container = self.path.split("?")[0].split("/")[3:5]
                text = b"".join(each.log.read_bytes() for each in named(pod) if each.container["name"] == container)
                self.send_response(200)
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            def log_message(self, format: str, *args: object) -> None:
                pass

        server = ThreadingHTTPServer(("127.0.0.1", free_port()), Logs)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.directory / "apiserver.crt", self.directory / "apiserver.key")
        server.socket = context.wrap_socket(server.socket, server_side=True)
        addresses = [{"type": "InternalIP", "address": "127.0.0.1"}]
        status = {"addresses": addresses, "daemonEndpoints": {"kubeletEndpoint": {"Port": server.server_port}}}
        self.api.call("DELETE", f"nodes/{MACHINE}")
        self.api.call("POST", "nodes", {"metadata": {"name": MACHINE}, "status": status})
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return server

    @contextmanager
    def running(self) -> Iterator[None]:
        """Runs the pods, and kills them at the end. After a failure, it prints their logs."""
        is_over = threading.Event()
        watcher = threading.Thread(target=self.watch, args=[is_over])
        logs = self.serve_logs()
        watcher.start()
        try:
            yield
        except Exception:
            for pod in {pod.name: pod for pod in list(self.pods.values())}.values():
                print(f"--- {pod.name}", *pod.log.read_text().splitlines()[-LOG_LINES:], sep="\n")
            raise
        finally:
            is_over.set()
            watcher.join()
            for pod in self.pods.values():
                pod.is_gone = True
            for pod in self.pods.values():
                pod.join()
            logs.shutdown()
            logs.server_close()
