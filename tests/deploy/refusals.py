#!/usr/bin/env python3
"""Tests the upgrades that the Helm chart refuses, and those that it must allow, on a real API server.

It needs micromamba, openssl and the repository's history. HELM names another Helm than the one that it installs.
"""

import argparse
import json
import shlex
import tempfile
from collections.abc import Callable
from pathlib import Path

from common import Json, attempt, expect, passed, run, run_test
from control_plane import CHART, CRASHED, READY, REMOVED, RUNNING, Release, control_plane, released_chart
from manual import PAGE

ROTATE = ("Rotate the CA", "node.forceTlsChange=true")
NO_TLS = "tls.mode=disabled,gateway.insecure=true"
MIGRATE = ('auth = "optional"', "node.forceTlsChange=true")


class Authority:
    """A CA, which is new unless `files` has its ca.crt and ca.key."""

    def __init__(self, programs: Path, files: dict[str, str] | None = None) -> None:
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            if files:
                for file, text in files.items():
                    (directory / file).write_text(text)
            else:
                run(programs / "quorate", "cert", "init", "--dir", directory)
            run(programs / "quorate", "cert", "node", "tls", "--dir", directory, "--host=localhost")
            self.files = {path.name: path.read_text() for path in directory.iterdir()}

    def signer(self, *others: "Authority") -> dict[str, str]:
        """Returns a Secret for `tls.generated.caSecret`, which also trusts `others`."""
        return {"ca.crt": "".join(ca.files["ca.crt"] for ca in (*others, self)), "ca.key": self.files["ca.key"]}

    def node(self, *others: "Authority") -> dict[str, str]:
        """Returns a Secret with a node's certificate, which also trusts `others`."""
        return {"ca.crt": self.signer(*others)["ca.crt"], **{key: self.files[key] for key in ("tls.crt", "tls.key")}}


def own_secret(name: str) -> str:
    return f"tls.mode=secrets,tls.secrets.node={name},tls.secrets.gateway={name}"


def restarting(release: Release, _: Path) -> None:
    release.install("replicaCount=5")
    for value in ("fullnameOverride=limiter", "nameOverride=limiter"):
        release.refuses(value, saying=("renaming quorate to",))
    release.report(3, state=CRASHED)
    release.refuses("image.tag=next", saying=("pod quorate-3 is not ready",))
    release.allows("image.tag=next", "replicaCount=3")
    release.report(3, 4, state=REMOVED)
    release.allows("image.tag=next")
    release.report(3, state={**REMOVED, **RUNNING})
    release.refuses("image.tag=next", saying=("pod quorate-3 is not ready",))
    passed("an upgrade may not rename the nodes, or restart them while a member is down; a removed node is no member")


def reinstalling(release: Release, _: Path) -> None:
    def write_claims(*ordinals: int) -> None:
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        labels = {f"app.kubernetes.io/{key}": "quorate" for key in ("name", "instance")}
        labels["app.kubernetes.io/component"] = "node"
        claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": spec}
        release.apply(*({**claim, "metadata": {"name": f"data-quorate-{n}", "labels": labels}} for n in ordinals))

    def error(*settings: str) -> str:
        done = attempt(
            *release.helm("install", "quorate", CHART, "--dry-run=server", *(f"--set={s}" for s in settings))
        )
        return done.stderr if done.returncode else ""

    def leave_behind(count: int) -> None:
        """Without policies, the hooks of an install need no pod."""
        run(*release.helm("install", "quorate", CHART, f"--set=replicaCount={count},restore=true"))
        run(*release.helm("uninstall", "quorate"))

    def expect_members(count: int) -> None:
        addresses = ",".join(f"quorate-{n}:7600" for n in range(count))
        release.kubectl("patch", "configmap/quorate-members", "-p", json.dumps({"data": {"expected": addresses}}))

    five = "Install with replicaCount=5"
    write_claims(*range(5))
    expect(five in error(), "claims of which nothing is known are left out")
    leave_behind(3)
    expect(not error(), "the claims of removed nodes are taken for members")
    expect_members(5)
    expect(five in error(), "the nodes that a rollback has added are left out")
    leave_behind(5)
    expect(five in error() and five in error("replicaCount=4"), "members are left out")
    expect(not error("replicaCount=5") and not error("replicaCount=6"), "all members are refused")
    expect(not error("restore=true"), "a restore is refused")
    expect_members(3)
    expect(five in error(), "the members that a failed shrink has kept are left out")
    release.kubectl(*shlex.split(error().split("run: kubectl ")[1]), "--wait=false")
    expect(not error(), "an install without claims is refused")
    passed("an install on old claims must run all their members")


def conflicting(release: Release, _: Path) -> None:
    release.install("replicaCount=5")
    for count in (4, 5):
        release.kubectl("scale", "statefulset/quorate", f"--replicas={count}")
    release.allows("gateway.replicaCount=1")
    if run(*release.helm("version", "--short")).startswith("v3."):
        release.upgrade("replicaCount=3")
        passed("Helm 3 has no conflict with `kubectl scale`")
        return
    release.kubectl("set", "image", "statefulset/quorate", "node=other")
    release.refuses("replicaCount=3", saying=("kubectl-set", "--force-conflicts"))
    refusal = attempt(*release.upgrade_command("replicaCount=3")).stderr
    release.kubectl(*shlex.split(refusal.split("upgrade: kubectl ")[1]))
    release.upgrade("replicaCount=3")
    expect(release.replicas() == 3, "the command in the refusal has not ended the conflict")

    release.kubectl("scale", "statefulset/quorate", "--replicas=2")
    run(*release.upgrade_command("replicaCount=4"), "--force-conflicts")
    release.kubectl("rollout", "restart", "statefulset/quorate")
    release.upgrade("replicaCount=3")
    passed("a shrink that would end in a conflict with kubectl is refused, with a command that ends the conflict")


def exposure(release: Release, _: Path) -> None:
    def render(*arguments: str) -> tuple[str | Path, ...]:
        return release.helm("template", "quorate", CHART, *arguments)

    def rule(limit: Json, as_text: bool = False) -> str:
        rules = {"domain": "shop", "descriptors": [{"key": "a", "descriptors": [{"key": "user", "rate_limit": limit}]}]}
        return f"--set-json=gateway.envoy.config={json.dumps({'shop.yaml': json.dumps(rules) if as_text else rules})}"

    def variable(name: str) -> str:
        return f"--set-json=gateway.extraEnv={json.dumps([{'name': name, 'value': 'true'}])}"

    own_key = {"policy": "monthly", "key_from": "user", "past_use": False}
    refused = {
        ("--set=tls.mode=disabled",): "gateway.insecure=true",
        ("--set=tls.mode=disabled,gateway.tls.secret=own",): "gateway.insecure=true",
        ("--set=gateway.tls.enabled=false",): "gateway.insecure=true",
        (variable("QUORATE_GATEWAY_INSECURE"),): "set gateway.insecure instead",
        (rule(own_key),): "clientCaSecret",
        (rule(own_key, as_text=True),): "clientCaSecret",
        (rule({"policy": "monthly"}),): "past_use",
    }
    for arguments, reason in refused.items():
        done = attempt(*render(*arguments))
        expect(done.returncode != 0 and reason in done.stderr, f"{arguments} is not refused clearly: {done.stderr}")
    allowed: list[tuple[str, ...]] = [
        (),
        ("--set=tls.mode=disabled,gateway.enabled=false",),
        ("--set=tls.mode=disabled", rule({"unit": "minute", "requests_per_unit": 5})),
        ("--set=gateway.tls.enabled=false", variable("CONFIG_TYPE")),
        ("--set=gateway.tls.clientCaSecret=proxies", rule(own_key)),
        (rule({"policy": "monthly", "reserve": {"cost": 5}}),),
        (rule({"policy": "monthly"}), variable("QUORATE_GATEWAY_PAST_USE")),
    ]
    for accepted in allowed:
        expect("QUORATE_GATEWAY_INSECURE" not in run(*render(*accepted)), f"{accepted} makes the gateway insecure")
    expect("QUORATE_INSECURE" not in run(*render("--set=gateway.insecure=true")), "the nodes follow gateway.insecure")
    expect("QUORATE_GATEWAY_INSECURE" in run(*render(f"--set={NO_TLS}", rule(own_key))), "gateway.insecure is ignored")
    passed("the gateway is insecure only on request, and values with which it could not serve are refused")


def restoring(release: Release, programs: Path) -> None:
    release.install("replicaCount=5")
    release.write_secret("other", Authority(programs).signer())
    release.allows("restore=true", NO_TLS)
    release.upgrade("restore=true")
    hooks = run(*release.helm("get", "hooks", "quorate"))
    expect("check-members" in hooks and "--next" not in hooks, "a restore removes members, or is open to rollbacks")
    release.roll()
    release.upgrade("restore=false", "replicaCount=3", "tls.generated.caSecret=other")
    expect(release.replicas() == 3, "the restore has not changed the number of nodes")
    passed("a restore may change the number of nodes and the CA")


def changing_the_ca(release: Release, programs: Path) -> None:
    release.install()
    files = release.read_secret("quorate-ca")
    old, new = Authority(programs, files), Authority(programs)
    release.refuses("tls.generated.caSecret=other", saying=("Secret other does not exist",))
    for name, secret in {"other": new.signer(), "early": new.signer(old), "foreign": new.node()}.items():
        release.write_secret(name, secret)
    for change in ("tls.generated.caSecret=other", "tls.generated.caSecret=early", own_secret("foreign")):
        release.refuses(change, saying=ROTATE)
    release.refuses("tls.mode=certManager", "node.forceRestart=true", saying=ROTATE)
    release.refuses("clusterDomain=example.test", saying=("Keep clusterDomain",))
    passed("an upgrade may not change the CA in one step")

    release.write_secret("copy", old.signer())
    release.write_secret("same", old.node())
    release.allows("tls.generated.caSecret=copy")
    release.allows(own_secret("same"))
    release.upgrade("tls.generated.caSecret=quorate-ca")
    expect(release.read_secret("quorate-ca") == files, "naming the chart's own Secret has deleted it")
    passed("it may move the same CA to another Secret or mode")

    release.upgrade("tls.generated.caSecret=other", "node.forceTlsChange=true")
    release.roll(2, state=RUNNING)
    release.upgrade("node.forceTlsChange=false")
    release.report(2, state=READY)
    release.upgrade("tls.generated.caSecret=")
    expect(release.read_secret("quorate-ca") == files, "undoing the change has not brought the CA back")
    passed("a forced change can be undone while it is stuck")

    release.roll()
    release.kubectl("delete", "secret", "quorate-ca")
    release.refuses(saying=("Secret quorate-ca is gone",))
    release.write_secret("quorate-ca", files)
    release.report(2, state=CRASHED)
    release.refuses("tls.generated.caSecret=other", "node.forceRestart=true", saying=ROTATE)
    release.report(1, state=CRASHED)
    release.upgrade("tls.generated.caSecret=other", "node.forceRestart=true")
    passed("a deleted CA is not silently replaced, and a cluster that is down may get another")


def rotating_the_ca(release: Release, programs: Path) -> None:
    release.install()
    old, new = Authority(programs, release.read_secret("quorate-ca")), Authority(programs)
    steps = {"trust-both": old.node(new), "new-certificates": new.node(old), "trust-new": new.node()}
    for name, secret in steps.items():
        release.write_secret(name, secret)
    for name, following in (("trust-both", "new-certificates"), ("new-certificates", "trust-new")):
        release.refuses(own_secret(following), saying=ROTATE)
        release.upgrade(own_secret(name))
        release.roll(2, 1)
        release.refuses(own_secret(following), saying=(*ROTATE, "quorate-0"))
        release.roll(0)
    release.upgrade(own_secret("trust-new"))
    release.roll()
    expect(not release.read_secret("quorate-ca"), "the retired CA's key is still there")
    release.refuses("tls.mode=generated", saying=ROTATE)
    release.write_secret("new", new.signer())
    release.allows("tls.mode=generated", "tls.generated.caSecret=new")
    passed("a rotation works in three steps, each once the previous one has reached all pods")


def migrating(release: Release, _: Path) -> None:
    optional = 'node.config=auth = "optional"'
    expect(f"--set '{optional}'" in PAGE, "the manual migrates in another way")
    release.install(NO_TLS)
    for mode in ("generated", "certManager"):
        release.refuses(f"tls.mode={mode}", saying=MIGRATE)
    release.refuses("tls.mode=generated", 'node.config=#auth = "optional"', saying=MIGRATE)
    variable = "node.extraEnv[0].name=QUORATE_AUTH,node.extraEnv[0].value="
    release.refuses("tls.mode=generated", optional, f"{variable}required", saying=MIGRATE)
    release.allows("tls.mode=generated", f"{variable}optional")
    release.upgrade("tls.mode=generated", optional)
    release.roll(2, 1)
    release.refuses("node.config=", saying=(*MIGRATE, "quorate-0"))
    release.roll(0)
    release.upgrade("node.config=")
    release.roll()
    release.refuses(NO_TLS, saying=MIGRATE)
    release.refuses(NO_TLS, optional, saying=MIGRATE)
    release.upgrade(optional)
    release.roll()
    release.upgrade(NO_TLS, "node.config=")
    passed('TLS goes on and off only through `auth = "optional"`')


def single_node(release: Release, _: Path) -> None:
    release.install("replicaCount=1", "cluster.initialMembers=1", NO_TLS)
    release.allows("tls.mode=generated")
    release.refuses("tls.mode=generated", "replicaCount=3", saying=MIGRATE)
    passed("a single node turns TLS on in one step, unless it gets peers in the same one")


def cert_manager(release: Release, programs: Path) -> None:
    """Writes the Secrets that cert-manager would."""
    release.install("tls.mode=certManager")
    old, new = Authority(programs), Authority(programs)
    issuer = {"cert-manager.io/issuer-name": "quorate-ca", "cert-manager.io/issuer-kind": "Issuer"}
    release.write_secret("quorate-node-tls", old.node(), issuer)
    for name, secret, ca in (("quorate-ca", "quorate-issuer", old), ("same", "same", old), ("other", "other", new)):
        release.write_secret(secret, {"tls.crt": ca.files["ca.crt"], "tls.key": ca.files["ca.key"]})
        if name != "quorate-ca":
            header = {"apiVersion": "cert-manager.io/v1", "kind": "Issuer", "metadata": {"name": name}}
            release.apply({**header, "spec": {"ca": {"secretName": secret}}})
    release.allows("image.tag=next", "tls.certManager.duration=720h")
    release.allows("tls.certManager.issuerRef.name=same")
    release.allows("tls.certManager.issuerRef.name=unknown,tls.certManager.issuerRef.kind=ClusterIssuer")
    release.allows(own_secret("quorate-node-tls"))
    release.refuses("tls.certManager.issuerRef.name=other", saying=ROTATE)
    release.refuses("tls.mode=generated", saying=ROTATE)
    release.refuses(NO_TLS, saying=MIGRATE)
    passed("with cert-manager, an issuer with another CA is refused, and one that the chart cannot read is allowed")


def from_the_last_release(release: Release, programs: Path) -> None:
    with released_chart() as chart:
        release.install("replicaCount=5", chart=chart)
    ca = release.read_secret("quorate-ca")
    release.write_secret("other", Authority(programs).signer())
    release.refuses("tls.generated.caSecret=other", saying=ROTATE)
    for gone in ("node.forceShrink=true", "node.checkRollback=false"):
        release.refuses(gone, saying=("are gone",))
    run(*release.helm("upgrade", "quorate", CHART, "--reset-then-reuse-values", "--dry-run=server"))
    release.upgrade()
    expect(release.read_secret("quorate-ca") == ca, "the upgrade has replaced the CA")
    passed("a release of the 0.7.0 chart is protected, and upgrades with --reuse-values")


def rendering(release: Release, _: Path) -> None:
    release.install("replicaCount=5")
    # Without `lookup`, the running release makes no difference.
    for values in (CHART / "values.yaml", *sorted(Path(__file__).with_name("values").glob("*.yaml"))):
        manifests = run(*release.helm("template", "quorate", CHART, "--is-upgrade", "--values", values))
        expect("helm.sh/hook: pre-rollback" in manifests, f"{values.name} has no hook")
        objects = release.kubectl("create", "--dry-run=client", "--output=jsonpath={@}{'\\n'}", "-f-", stdin=manifests)
        for found in map(json.loads, objects.splitlines()):
            spec = found.get("spec", {})
            pod = spec.get("jobTemplate", found).get("spec", {}).get("template", found)
            if containers := pod.get("spec", {}).get("containers"):
                default = pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"]
                if "pre-" in found["metadata"].get("annotations", {}).get("helm.sh/hook", ""):
                    secrets = [volume["secret"] for volume in pod["spec"]["volumes"] or [] if "secret" in volume]
                    is_free = "serviceAccountName" not in pod["spec"] and all(each["optional"] for each in secrets)
                    expect(is_free, f"{found['metadata']['name']} could not start before the first sync")
                expect(default == containers[0]["name"], f"{found['metadata']['name']} has no container {default}")
    passed("the chart renders without `lookup`, every pod names its default container, and no hook needs the release")

    for tag, is_old in {"0.7.0": True, "v0.5.1-arm64": True, "0.8.0-rc.1": False, "0.70.0": False}.items():
        done = attempt(*release.helm("template", "quorate", CHART, f"--set=image.tag={tag}"))
        expect(("lacks the commands" in done.stderr) == is_old, f"image.tag={tag} gives: {done.stderr}")
    passed("an image that lacks the hooks' commands is refused")


SCENARIOS: tuple[Callable[[Release, Path], None], ...] = (
    *(restarting, exposure, restoring, changing_the_ca, rotating_the_ca, migrating, single_node, cert_manager),
    *(reinstalling, conflicting, from_the_last_release, rendering),
)


def main() -> None:
    scenarios = {scenario.__name__.replace("_", "-"): scenario for scenario in SCENARIOS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of quorate and quorated")
    parser.add_argument("--only", nargs="+", choices=scenarios, default=list(scenarios), help="the scenarios to run")
    arguments = parser.parse_args()
    with control_plane():
        for name in arguments.only:
            scenarios[name](Release(name), arguments.programs.resolve())


if __name__ == "__main__":
    run_test(main)
