"""Injects the faults. Each lasts until its trial ends."""

import signal
import subprocess
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from .network import GATEWAY, NODE_LINKS, links_of
from .systems import Cluster
from .trial import TrialError

TARGETS = ("leader", "follower")


@dataclass(frozen=True)
class Injector:
    """Makes the node `sick` fail. The caller uses the follower `entry`, and `third` is the remaining node."""

    cluster: Cluster
    sick: int
    entry: int
    third: int
    ended: threading.Event = field(default_factory=threading.Event)

    def kill(self) -> None:
        server = self.cluster.servers.pop(self.sick)
        server.kill()
        server.wait()

    def freeze(self) -> None:
        self.cluster.servers[self.sick].send_signal(signal.SIGSTOP)

    def starve(self) -> None:
        while not self.ended.is_set():
            self.freeze()
            self.ended.wait(0.27)
            self.cluster.servers[self.sick].send_signal(signal.SIGCONT)
            self.ended.wait(0.03)

    def delay_syncs(self, delay: str) -> None:
        """Delays each sync with strace, which also slows the node's other system calls."""
        log = self.cluster.logs / "strace.log"
        attach = ["strace", "--follow-forks", f"--attach={self.cluster.servers[self.sick].pid}"]
        inject = ["--trace=fsync,fdatasync", f"--inject=fsync,fdatasync:delay_enter={delay}"]
        with log.open("wb") as output:
            tracer = subprocess.Popen(attach + inject, stderr=output)
        self.ended.wait()
        if tracer.poll() is not None or "sync(" not in log.read_text():
            raise TrialError("strace ended early or delayed no sync; see strace.log")

    def impair(self, *, round_trip: float = 0, loss: float = 0) -> None:
        self.cluster.network.impair(links_of(self.sick), round_trip=round_trip, loss=loss)

    def flap(self) -> None:
        while not self.ended.is_set():
            self.cluster.network.cut(links_of(self.sick))
            self.ended.wait(3)
            self.cluster.network.restore(links_of(self.sick))
            self.ended.wait(7)

    def cut_from(self, host: int) -> None:
        self.cluster.network.cut([(self.sick, host)])

    def separate_all(self) -> None:
        self.cluster.network.impair(NODE_LINKS, round_trip=0.15)


@dataclass(frozen=True)
class Fault:
    title: str
    method: str
    inject: Callable[[Injector], None]
    targets: tuple[str, ...] = TARGETS
    needs_gateway: bool = False


FAULTS = {
    "none": Fault("none", "no fault, which shows the machine's noise", lambda _: None, targets=("all",)),
    "kill": Fault("kill", "SIGKILL", Injector.kill),
    "freeze": Fault("freeze", "SIGSTOP", Injector.freeze),
    "hung-disk": Fault("hung disk", "each sync waits an hour", lambda it: it.delay_syncs("3600s")),
    "slow-disk": Fault("slow disk", "each sync waits 300 ms", lambda it: it.delay_syncs("300ms")),
    "cpu": Fault("10% CPU", "the node runs for 30 ms in every 300 ms", Injector.starve),
    "delay": Fault("100 ms delay", "100 ms each way on the node's links", lambda it: it.impair(round_trip=0.2)),
    "loss": Fault("20% loss", "20% loss each way on the node's links", lambda it: it.impair(loss=0.2)),
    "flapping": Fault("flapping link", "the node's links are down for 3 s in every 10 s", Injector.flap),
    "link-caller": Fault(
        "broken link to the caller's node",
        "no packets between the node and the follower that the caller uses",
        lambda it: it.cut_from(it.entry),
    ),
    "link-other": Fault(
        "broken link to the other follower",
        "no packets between the leader and the follower that the caller does not use",
        lambda it: it.cut_from(it.third),
        # With the follower as the target, this would be the same link.
        targets=("leader",),
    ),
    "link-gateway": Fault(
        "broken link to the gateway",
        "no packets between the node and a gateway that lists it first; not for etcd",
        lambda it: it.cut_from(GATEWAY),
        needs_gateway=True,
    ),
    "far": Fault("150 ms between nodes", "150 ms round trips between all nodes", Injector.separate_all, ("all",)),
}
