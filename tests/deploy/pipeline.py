"""The commands that a deployment pipeline runs, under load. `just test-chart` and `just test-deploy` share these steps.

Each step begins and ends with five nodes.
"""

import json
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from common import Json, expect, passed, wait_for
from traffic import Connect, Load, Site, identities, node_ids, wait_until_healthy

VALUES = Path(__file__).resolve().parent / "values/pipeline.yaml"
# A container that keeps exiting is restarted only every five minutes.
WAIT = ("--wait", "--timeout=10m")
# Far less than Helm's timeout.
AT_ONCE_SECONDS = 60
ONE_NODE = ("replicaCount=1", "cluster.initialMembers=1")


class Pipeline:
    """Installs a release as revision 1, by default with three nodes. `settings` go into every command."""

    def __init__(self, site: Site, connect: Connect, chart: str | Path, *settings: str) -> None:
        self.site, self.chart = site, chart
        self.values = ("--values", str(VALUES), *(f"--set={setting}" for setting in settings))
        self.helm("install", "quorate", chart, *self.values, *WAIT, "--wait-for-jobs")
        wait_until_healthy(site)
        self.load = Load(site, connect, site.quorate("token", "create", "load", "--role=client"))
        self.claims = identities(site, "pvc", "node")

    def helm(self, *arguments: str | Path) -> str:
        done = self.site.try_helm(*arguments)
        expect(done.returncode == 0, f"helm {' '.join(map(str, arguments))}: {done.stdout}{done.stderr}")
        return done.stdout

    def upgrade_command(self, *arguments: str) -> tuple[str | Path, ...]:
        return ("upgrade", "quorate", self.chart, "--reuse-values", *arguments)

    def scale(self, count: int) -> None:
        self.helm(*self.upgrade_command(f"--set=replicaCount={count}", *WAIT))
        self.expect_nodes(count)

    def grow(self) -> None:
        with self.load.step("an upgrade grows the cluster to five nodes"):
            self.scale(5)

    def expect_nodes(self, count: int) -> None:
        """Waits for that many members and pods, and expects that no claim was deleted."""
        wait_for(f"{count} pods", lambda: len(identities(self.site, "pods", "node")) == count)
        wait_for(f"{count} members", lambda: len(node_ids(self.site)) == count)
        claims = identities(self.site, "pvc", "node")
        expect(self.claims.items() <= claims.items(), f"of the claims {self.claims}, only {claims} are left")
        self.claims = claims
        self.expect_status("deployed")

    def expect_status(self, expected: str) -> None:
        status = json.loads(self.helm("status", "quorate", "--output=json"))["info"]["status"]
        expect(status == expected, f"the release is {status}, not {expected}")

    def running_revision(self) -> str:
        history = json.loads(self.helm("history", "quorate", "--output=json"))
        return str(max(each["revision"] for each in history if each["status"] == "deployed"))

    def expect_refusal(self, *arguments: str, saying: str) -> None:
        """Expects that an upgrade fails with this reason, and changes neither the nodes nor the policies."""

        def contents() -> tuple[Json, Json]:
            nodes, policies = self.site.get("statefulset/quorate"), self.site.get("configmap/quorate-policies")
            return nodes["spec"], policies["data"]

        before = contents()
        done = self.site.try_helm(*self.upgrade_command(*arguments))
        expect(done.returncode != 0, f"{arguments} is not refused")
        expect(saying in done.stdout + done.stderr, f"the refusal lacks {saying!r}: {done.stdout}{done.stderr}")
        expect(contents() == before, f"the refusal of {arguments} has changed the release")
        self.expect_status("failed")

    def sync(self, phase: str, *settings: str) -> None:
        """Runs the hooks of one phase as Argo CD does, from the output of `helm template`."""
        manifests = self.helm("template", "quorate", self.chart, *self.values, *(f"--set={s}" for s in settings))
        as_lines = ("create", "--dry-run=client", "--output=jsonpath={@}{'\\n'}", "--filename=-")
        objects: list[Json] = [json.loads(line) for line in self.site.kubectl(*as_lines, stdin=manifests).splitlines()]

        def annotation(found: Json, name: str) -> str:
            return str(found["metadata"].get("annotations", {}).get(f"argocd.argoproj.io/{name}", ""))

        for found in objects:
            if phase == "Sync" and found["metadata"]["name"] == "quorate-policies":
                self.site.kubectl("patch", "configmap/quorate-policies", "-p", json.dumps({"data": found["data"]}))
        hooks = [found for found in objects if annotation(found, "hook") == phase]
        expect(hooks, f"the chart has no hook of the phase {phase}")
        for hook in sorted(hooks, key=lambda found: int(annotation(found, "sync-wave") or 0)):
            name = f"{hook['kind']}/{hook['metadata']['name']}"
            if "BeforeHookCreation" in annotation(hook, "hook-delete-policy"):
                self.site.kubectl("delete", name, "--ignore-not-found")
            self.site.kubectl("create", "--filename=-", stdin=json.dumps(hook))
            if hook["kind"] == "Job":
                self.site.kubectl("wait", name, "--for=condition=Complete", "--timeout=5m")

    @contextmanager
    def stopped(self, pod: str) -> Iterator[None]:
        """Keeps a node down, by an image that does not exist."""
        image = self.site.get("pod", pod)["spec"]["containers"][0]["image"]
        self.site.kubectl("set", "image", f"pod/{pod}", "node=localhost/missing:0")
        self.site.kubectl("wait", f"pod/{pod}", "--for=condition=Ready=false", "--timeout=2m")
        yield
        self.site.kubectl("set", "image", f"pod/{pod}", f"node={image}")


def one_upgrade(pipeline: Pipeline) -> None:
    before = identities(pipeline.site, "pods", "node")
    with pipeline.load.step("one upgrade shrinks five nodes to three"):
        pipeline.scale(3)
    expect(identities(pipeline.site, "pods", "node").items() < before.items(), "shrinking has restarted a node")
    pipeline.grow()


def two_upgrades(pipeline: Pipeline) -> None:
    with pipeline.load.step("two upgrades that do not wait shrink five nodes to three"):
        for count in (4, 3):
            pipeline.helm(*pipeline.upgrade_command(f"--set=replicaCount={count}"))
        pipeline.expect_nodes(3)
    pipeline.grow()


def rollback(pipeline: Pipeline) -> None:
    with pipeline.load.step("a rollback shrinks five nodes to three"):
        pipeline.helm("rollback", "quorate", "1", *WAIT)
        pipeline.expect_nodes(3)
    pipeline.grow()


def automatic_rollback(pipeline: Pipeline) -> None:
    with pipeline.load.step("a growth fails for another reason, and is rolled back automatically"):
        pipeline.scale(3)
        # The new gateway does not start, and the old one goes on serving.
        broken = '--set-json=gateway.extraEnv=[{"name": "QUORATE_GATEWAY_DEADLINE", "value": "never"}]'
        command = pipeline.upgrade_command("--set=replicaCount=5", broken, "--rollback-on-failure", "--timeout=150s")
        with ThreadPoolExecutor() as pool:
            upgrade = pool.submit(pipeline.site.try_helm, *command)
            wait_for("five members", lambda: len(node_ids(pipeline.site)) == 5)
            done = upgrade.result()
        expect(done.returncode != 0 and "has been rolled back" in done.stderr, f"no rollback: {done.stderr}")
        pipeline.expect_nodes(3)
    pipeline.grow()


def unfinished_shrink(pipeline: Pipeline) -> None:
    before = identities(pipeline.site, "pods", "node")
    with pipeline.load.step("Argo CD removes a node, its sync fails, and an upgrade brings the node back"):
        pipeline.sync("PreSync", "replicaCount=4")

        def restarts() -> int:
            return int(pipeline.site.get("pod", "quorate-4")["status"]["containerStatuses"][0]["restartCount"])

        wait_for("two restarts of the removed node", lambda: restarts() >= 2)
        expect(len(node_ids(pipeline.site)) == 4, "the removed node has not stayed out")
        pipeline.scale(5)
    expect(identities(pipeline.site, "pods", "node") == before, "the node has needed a new pod")


def unsafe_shrink(pipeline: Pipeline) -> None:
    ids = node_ids(pipeline.site)
    with pipeline.load.step("while a node is down, an upgrade is refused and a rollback waits"):
        with pipeline.stopped("quorate-1"):
            pipeline.expect_refusal("--set=replicaCount=3", saying="has to take over replicas, but is unreachable")
            expect(node_ids(pipeline.site) == ids, "the refused upgrade has removed a node")
            pipeline.helm("rollback", "quorate", "1")
            pipeline.expect_status("deployed")
            pipeline.helm(*pipeline.upgrade_command("--dry-run=server"))
            # Pods that did not wait would be gone by then.
            time.sleep(20)
            pods = identities(pipeline.site, "pods", "node")
            expect(pods.keys() & {"quorate-3", "quorate-4"}, f"the rollback has left only {list(pods)}")
        pipeline.expect_nodes(3)
    pipeline.grow()


def policies(pipeline: Pipeline) -> None:
    # The last limit is that of the release, or Helm would report a conflict with kubectl.
    for limit in (5, 50, 5):
        pipeline.sync("Sync", f"policies.definitions.login.limit={limit}")
        applied = pipeline.site.quorate("policy", "get", "login")
        expect(f"limit = {limit}\n" in applied, f"the limit is not {limit}: {applied}")
    passed("a reverted policy is applied under `helm template`")

    mistakes = {
        "--set=policies.file=[[policy]]\nname = 'open": "policies.toml:",
        "--set=policies.definitions.login.limt=5": "limt",
        "--set=policies.definitions.login.algorithm=fixed_window": "policies.confirm=true",
    }
    for mistake, reason in mistakes.items():
        began = time.monotonic()
        pipeline.expect_refusal(mistake, saying=reason)
        expect(time.monotonic() - began < AT_ONCE_SECONDS, f"the refusal of {mistake} is slow")
    pipeline.scale(5)
    passed("a bad policy file fails the upgrade at once, with the reason, and the next upgrade works")


def repairing_rollback(pipeline: Pipeline) -> None:
    """Follows "Roll back while a node is down" in the manual."""
    site = pipeline.site
    with pipeline.load.step("a rollback restarts no node of three while one is down, and repairs that one"):
        pipeline.scale(3)
        revision = pipeline.running_revision()
        pipeline.helm(*pipeline.upgrade_command("--set=node.podAnnotations.changed=once", *WAIT))
        wait_until_healthy(site)
        site.kubectl("set", "image", "pod/quorate-0", "node=localhost/missing:0")
        site.kubectl("wait", "pod/quorate-0", "--for=condition=Ready=false", "--timeout=2m")
        before = identities(site, "pods", "node")
        pipeline.helm("rollback", "quorate", revision)
        # Pods that did not wait would be gone by then.
        time.sleep(20)
        expect(identities(site, "pods", "node") == before, "the rollback has restarted a node")
        expect("deletionTimestamp" in site.get("pod", "quorate-2")["metadata"], "the rollback has not begun")
        site.kubectl("delete", "pod", "quorate-0")
        wait_for("new pods", lambda: not identities(site, "pods", "node").items() & before.items())
    pipeline.grow()


def reinstall(pipeline: Pipeline) -> None:
    site = pipeline.site
    pipeline.helm("uninstall", "quorate")
    wait_for("the end of the pods", lambda: not identities(site, "pods", "node"))
    install = ("install", "quorate", pipeline.chart, *pipeline.values, *WAIT, "--wait-for-jobs")
    done = site.try_helm(*install)
    expect("Install with replicaCount=5" in done.stderr, f"three of five nodes are not refused: {done.stderr}")
    pipeline.helm(*install, "--set=replicaCount=5")
    wait_until_healthy(site)
    with pipeline.load.step(
        "an uninstall ends all pods, and only an install of all five nodes continues with their data"
    ):
        pipeline.expect_nodes(5)


def from_one_node(pipeline: Pipeline) -> None:
    """Takes a release that was installed with ONE_NODE."""
    site = pipeline.site
    with pipeline.load.step("an upgrade grows one node to three"):
        pipeline.helm(*pipeline.upgrade_command("--set=replicaCount=3", *WAIT))
        pipeline.expect_nodes(3)
        wait_for(
            "three replicas",
            lambda: all(
                len(shard["replicas"]) == 3
                for shard in json.loads(site.quorate("cluster", "status", "--output=json"))["shards"]
            ),
        )
    before = identities(site, "pods", "node")
    with pipeline.load.step("after a rollback to one node all three serve, and an upgrade gives them pods again"):
        pipeline.helm("rollback", "quorate", "1", "--timeout=45s")
        pipeline.expect_status("deployed")
        # Pods that did not wait would be gone by then.
        time.sleep(20)
        expect(identities(site, "pods", "node") == before, "the rollback has stopped a node")
        pipeline.expect_refusal(saying="set replicaCount=3")
        pipeline.scale(3)
        kept = {("quorate-0", before["quorate-0"])}
        wait_for("two new pods", lambda: identities(site, "pods", "node").items() & before.items() == kept)
        pipeline.expect_nodes(3)
    pipeline.helm("uninstall", "quorate")
    wait_for("the end of the pods", lambda: not identities(site, "pods", "node"))
    passed("an uninstall ends all pods")


# `reinstall` comes last, because it begins a new history.
STEPS: dict[str, Callable[[Pipeline], None]] = {
    step.__name__.replace("_", "-"): step
    for step in (
        *(one_upgrade, two_upgrades, rollback, automatic_rollback, unfinished_shrink, unsafe_shrink, policies),
        *(repairing_rollback, reinstall),
    )
}


def run_pipeline(pipeline: Pipeline, steps: Iterable[str] = STEPS) -> None:
    pipeline.grow()
    for name in steps:
        STEPS[name](pipeline)
