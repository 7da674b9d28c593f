"""Runs `helm rollback` beside five real nodes on loopback, and stands in for the kubelet that runs its hook."""

import json
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path

from common import Json, attempt, expect, free_port, passed, run, wait_for
from control_plane import Release, start
from manual import DISCARD_REFUSED_ROLLBACK, PAGE

# The CLI's exit codes.
CONFLICT, UNHEALTHY = 7, 9


def groups(status: Json) -> list[Json]:
    return [status["control"], *status["shards"]]


@dataclass(frozen=True)
class Rollback:
    succeeded: bool
    # The exit code of the hook's last container, or None if no hook ran.
    hook_code: int | None
    hook_output: str
    helm_output: str


class Nodes:
    """The processes that stand in for the pods of a release with five nodes."""

    def __init__(self, release: Release, programs: Path, directory: Path, cleanup: ExitStack) -> None:
        self.release, self.programs, self.directory = release, programs, directory
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(5)]
        self.credentials: list[str] = []
        if ca := release.read_secret("quorate-ca"):
            for name, text in ca.items():
                (directory / name).write_text(text)
            run(programs / "quorate", "cert", "node", "node", "--dir", directory, "--host=127.0.0.1")
            files = {"ca": "ca.crt", "cert": "node.crt", "key": "node.key"}
            self.credentials = [f"--tls-{flag}={directory / name}" for flag, name in files.items()]
        self.processes = [
            start(
                *(cleanup, directory / f"{n}.log", programs / "quorated", f"--data-dir={directory}/{n}"),
                *(f"--listen={address}", f"--initial-members={','.join(self.addresses[:3])}", *self.credentials),
                *("--initial-shards=1", "--auto-split=false", "--log-segment-bytes=1MiB"),
                # Avoids needless elections on a busy test machine.
                *("--raft-heartbeat-ms=400", "--raft-election-min-ms=1200", "--raft-election-max-ms=2500"),
            )
            for n, address in enumerate(self.addresses)
        ]
        wait_for("five members", lambda: len(json.loads(self.quorate("node", "ls", "--json"))["nodes"]) == 5)
        wait_for("a healthy cluster", lambda: self.quorate("cluster", "health"))

    def command(self, *arguments: str) -> tuple[str | Path, ...]:
        return (self.programs / "quorate", f"--endpoints={','.join(self.addresses)}", *self.credentials, *arguments)

    def status(self) -> Json:
        done = attempt(*self.command("cluster", "status", "--json"))
        expect(done.returncode in (0, UNHEALTHY), f"the cluster has no status: {done.stderr}")
        status: Json = json.loads(done.stdout)
        return status

    def pair_without_quorum(self) -> tuple[int, int]:
        """Returns the ordinals of two nodes that are a majority of no group. The first is an endpoint of the hook."""
        status = self.status()
        ordinals = {node["id"]: self.addresses.index(node["address"]) for node in status["nodes"]}
        voters = [{ordinals[each["node"]] for each in group["replicas"] if each["voter"]} for group in groups(status)]
        pairs = combinations(range(5), 2)
        return next(pair for pair in pairs if all(2 * len(group & set(pair)) <= len(group) for group in voters))

    def quorate(self, *arguments: str) -> str:
        return run(*self.command(*arguments))

    def kill(self, *ordinals: int) -> None:
        for n in ordinals:
            self.processes[n].kill()
            self.processes[n].wait()

    def localize(self, text: str, mounts: dict[str, Path]) -> str:
        """Replaces the addresses that the nodes' pods advertise, and a container's paths."""
        for n, address in enumerate(self.addresses):
            text = text.replace(
                f"quorate-{n}.quorate-headless.{self.release.namespace}.svc.cluster.local:7600", address
            )
        expect(".svc" not in text, f"the hook names an address of no node: {text}")
        for path, directory in mounts.items():
            text = re.sub(rf"(^|(?<==)){path}", str(directory), text)
        return text

    def run_pod(self, spec: Json) -> subprocess.CompletedProcess[str]:
        """Runs a pod's containers in order, until one fails."""
        root = Path(tempfile.mkdtemp(dir=self.directory))
        for volume in spec.get("volumes", []):
            (root / volume["name"]).mkdir()
            if secret := volume.get("secret"):
                files = self.release.read_secret(secret["secretName"])
                expect(files, f"the hook cannot start without the Secret {secret['secretName']}")
                for item in secret.get("items", [{"key": key, "path": key} for key in files]):
                    (root / volume["name"] / item["path"]).write_text(files[item["key"]])
        for container in (*spec.get("initContainers", []), *spec["containers"]):
            mounts = {mount["mountPath"]: root / mount["name"] for mount in container.get("volumeMounts", [])}
            program, *arguments = (self.localize(word, mounts) for word in container["command"] + container["args"])
            env = {entry["name"]: self.localize(entry["value"], mounts) for entry in container.get("env", [])}
            done = attempt(self.programs / program, *arguments, env=env)
            if done.returncode != 0:
                break
        return done

    def roll_back(self, *arguments: str) -> Rollback:
        code, output = None, ""
        command = self.release.helm("rollback", "quorate", *arguments, "--timeout=2m")
        waiting = ("pods", "--selector=app.kubernetes.io/component=rollback", "--field-selector=status.phase=Pending")
        log = self.directory / "helm.log"
        with ExitStack() as cleanup:
            helm = start(cleanup, log, *command)
            while helm.poll() is None:
                for pod in self.release.get(*waiting).get("items", []):
                    done = self.run_pod(pod["spec"])
                    code, output = done.returncode, done.stdout + done.stderr
                    self.release.set_status({"phase": "Failed" if code else "Succeeded"}, pod["metadata"]["name"])
                time.sleep(0.5)
        return Rollback(helm.returncode == 0, code, output, log.read_text())

    def expect_refusal(self, revision: int, *ordinals: int) -> None:
        before = self.release.get("statefulset", "quorate")
        rollback = self.roll_back(str(revision))
        expect(not rollback.succeeded and rollback.hook_code == CONFLICT, f"the rollback is not refused: {rollback}")
        for part in (*(self.addresses[n] for n in ordinals), "node remove"):
            expect(part in rollback.hook_output, f"the refusal lacks {part}: {rollback}")
        expect(self.release.get("statefulset", "quorate") == before, "the refused rollback has changed the nodes")
        self.release.kubectl(*DISCARD_REFUSED_ROLLBACK)

    def expect_rollback(self, revision: int, replicas: int) -> None:
        rollback = self.roll_back(str(revision))
        expect(rollback.succeeded and rollback.hook_code == 0, f"the rollback to {revision} has failed: {rollback}")
        expect(self.release.replicas() == replicas, f"the rollback to {revision} has not left {replicas} nodes")


@contextmanager
def grown(release: Release, programs: Path, *settings: str) -> Iterator[Nodes]:
    """Makes the revisions 1, 2 and 3 with three, four and five nodes, and runs the five."""
    # With a policy, each revision has a Job of its own.
    release.install("policies.definitions.login.algorithm=sliding_log", *settings)
    for count in (4, 5):
        release.upgrade(f"replicaCount={count}")
    release.roll()
    with ExitStack() as cleanup:
        yield Nodes(release, programs, Path(cleanup.enter_context(tempfile.TemporaryDirectory())), cleanup)


def rollback_with_tls(release: Release, programs: Path) -> None:
    with grown(release, programs) as nodes:
        nodes.expect_refusal(1, 3, 4)
        expect(" ".join(DISCARD_REFUSED_ROLLBACK) in PAGE, "the manual recovers from a refusal in another way")
        release.upgrade("gateway.replicaCount=1")
        passed("a rollback from five running nodes to three is refused, and the release can be upgraded afterwards")

        nodes.expect_rollback(2, replicas=4)
        forced = nodes.roll_back("1", "--no-hooks")
        expect(forced.succeeded and release.replicas() == 3, f"--no-hooks does not help: {forced}")
        nodes.expect_rollback(3, replicas=5)
        passed("a rollback may delete one member, or more with --no-hooks")

        run(programs / "quorate", "cert", "init", "--dir", nodes.directory / "other")
        release.write_secret("other", {n: (nodes.directory / "other" / n).read_text() for n in ("ca.crt", "ca.key")})
        release.upgrade("tls.generated.caSecret=other", "node.forceTlsChange=true")
        other = json.loads(run(*release.helm("status", "quorate", "--output=json")))["version"]
        nodes.expect_rollback(3, replicas=5)
        nodes.expect_rollback(other, replicas=5)
        nodes.expect_rollback(3, replicas=5)
        passed("a rollback undoes a change of the CA, and works with credentials that the nodes refuse")

        for n in (4, 3):
            nodes.quorate("node", "remove", nodes.addresses[n], "--yes")
        nodes.expect_rollback(1, replicas=3)
        passed("a rollback shrinks the cluster after `node remove`")


def rollback_without_tls(release: Release, programs: Path) -> None:
    with grown(release, programs, "tls.mode=disabled") as nodes:
        release.upgrade("restore=true")
        release.upgrade("restore=false")
        nodes.expect_refusal(4, 0, 1, 2, 3, 4)
        nodes.expect_refusal(1, 3, 4)
        passed("without TLS, a rollback to three nodes or into a restore is refused")

        survivors = nodes.pair_without_quorum()
        nodes.kill(*(n for n in range(5) if n not in survivors))
        wait_for("the loss of all leaders", lambda: not any(group["leader"] for group in groups(nodes.status())))
        nodes.expect_rollback(4, replicas=5)
        nodes.kill(*survivors)
        nodes.expect_rollback(1, replicas=3)
        passed("a rollback works without a quorum, and with all nodes down")
