#!/usr/bin/env python3
"""Tests the upgrades and rollbacks that the Helm chart refuses, and those that it must allow, on a real API server.

It needs micromamba, openssl and the repository's history. HELM names another Helm than the one that it installs.
"""

import argparse
import json
import tempfile
from collections.abc import Callable
from pathlib import Path

from common import REPOSITORY, expect, passed, run, run_test
from control_plane import CHART, CRASHED, READY, REMOVED, RUNNING, Release, control_plane
from manual import PAGE
from rollback import rollback_with_tls, rollback_without_tls

# Release 0.6.0, whose chart has none of these checks.
RELEASED = "222bb4d1"
SHRINK = ("quorate-3, quorate-4", "quorate node remove quorate-4.", "replicaCount=4", "node.forceShrink=true")
ROTATE = ("Rotate the CA", "node.forceTlsChange=true")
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


def shrinking(release: Release, _: Path) -> None:
    release.install("cluster.shards=10")
    release.upgrade("replicaCount=5")
    release.allows("replicaCount=3")
    release.roll(3, 4, state=RUNNING)
    release.refuses("replicaCount=3", saying=SHRINK)
    release.report(3, 4, state=READY)
    release.refuses("replicaCount=3", saying=SHRINK)
    release.refuses("replicaCount=3", "node.forceRestart=true", "node.forceTlsChange=true", saying=SHRINK)
    for value in ("fullnameOverride=limiter", "nameOverride=limiter"):
        release.refuses(value, saying=("renaming quorate to", "quorate-0, quorate-1", "node.forceShrink=true"))
    passed("an upgrade may not delete two members, even ones that are not ready yet, or rename the nodes")

    release.allows("replicaCount=4")
    release.allows("replicaCount=3", "restore=true")
    for state in (REMOVED, {**REMOVED, **RUNNING}, CRASHED):
        release.report(4, state=state)
        release.allows("replicaCount=3")
    release.report(0, 1, 2, 3, 4, state=RUNNING)
    release.allows("replicaCount=3")
    release.report(0, 1, 2, 3, 4, state=READY)
    notes = release.upgrade("replicaCount=3", "node.forceShrink=true")
    expect(release.replicas() == 3 and "WARNING: node.forceShrink" in notes, f"the override does not warn: {notes}")
    passed("it may delete one member, removed and dead nodes, those of a cluster that is down, and any by force")


def restoring(release: Release, programs: Path) -> None:
    release.install("replicaCount=5")
    release.write_secret("other", Authority(programs).signer())
    release.allows("restore=true", "tls.mode=disabled")
    release.upgrade("restore=true")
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
    release.refuses("tls.mode=certManager", "node.forceRestart=true", "node.forceShrink=true", saying=ROTATE)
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
    release.install("tls.mode=disabled")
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
    release.refuses("tls.mode=disabled", saying=MIGRATE)
    release.refuses("tls.mode=disabled", optional, saying=MIGRATE)
    release.upgrade(optional)
    release.roll()
    release.upgrade("tls.mode=disabled", "node.config=")
    passed('TLS goes on and off only through `auth = "optional"`')


def single_node(release: Release, _: Path) -> None:
    release.install("replicaCount=1", "cluster.initialMembers=1", "tls.mode=disabled")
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
    release.refuses("tls.mode=disabled", saying=MIGRATE)
    passed("with cert-manager, an issuer with another CA is refused, and one that the chart cannot read is allowed")


def from_the_last_release(release: Release, programs: Path) -> None:
    with tempfile.TemporaryDirectory() as directory:
        run("git", "-C", REPOSITORY, "archive", f"--output={directory}/chart.tgz", f"{RELEASED}:deploy/helm", "quorate")
        run("tar", "--extract", "--file", f"{directory}/chart.tgz", "--directory", directory)
        release.install("replicaCount=5", chart=Path(directory, "quorate"))
    ca = release.read_secret("quorate-ca")
    release.write_secret("other", Authority(programs).signer())
    release.refuses("replicaCount=3", saying=SHRINK)
    release.refuses("tls.generated.caSecret=other", saying=ROTATE)
    run(*release.helm("upgrade", "quorate", CHART, "--reset-then-reuse-values", "--dry-run=server"))
    release.upgrade()
    expect(release.read_secret("quorate-ca") == ca, "the upgrade has replaced the CA")
    expect("check-members" in run(*release.helm("get", "hooks", "quorate")), "--reuse-values has left the hook out")
    run(*release.helm("rollback", "quorate", "1"))
    passed("a release of the 0.6.0 chart is protected, upgrades with --reuse-values, and rolls back")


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
                expect(default == containers[0]["name"], f"{found['metadata']['name']} has no container {default}")
    passed("the chart renders without `lookup`, and every pod names its default container")

    has_hook = {"image.tag=0.6.0": False, "image.tag=v0.5.1-arm64": False, "node.checkRollback=false": False}
    has_hook |= {"image.tag=0.7.0-rc.1": True, "image.tag=0.60.0": True, "image.tag=main": True}
    for setting, expected in has_hook.items():
        manifests = run(*release.helm("template", "quorate", CHART, "--set", setting))
        expect(("check-members" in manifests) == expected, f"with {setting}, the hook's presence is not {expected}")
    expect("is not checked" in release.upgrade("image.tag=0.6.0"), "the notes do not say that the hook is absent")
    passed("an image that lacks the hook's command gets no hook")


SCENARIOS: tuple[Callable[[Release, Path], None], ...] = (
    *(shrinking, restoring, changing_the_ca, rotating_the_ca, migrating, single_node, cert_manager),
    *(from_the_last_release, rendering, rollback_with_tls, rollback_without_tls),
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
