"""Gives each node and the gateway a network namespace, and routes between them in the worker's.

The kernel forwards the packets of healthy links and drops those of broken ones. Only a link with delay or loss passes
a relay. The caller and the CLI run on the router, so they reach every host without either.
"""

import itertools
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from .trial import TrialError

Link = tuple[int, int]

NODES = (1, 2, 3)
GATEWAY = 4
HOSTS = (*NODES, GATEWAY)
NODE_LINKS = tuple(itertools.combinations(NODES, 2))


def address(host: int) -> str:
    return f"10.0.{host}.2"


def links_of(host: int) -> list[Link]:
    return [(host, other) for other in HOSTS if other != host]


def _ip(*commands: str, host: int | None = None) -> None:
    namespace = [] if host is None else ["-netns", f"host{host}"]
    subprocess.run(["ip", *namespace, "-batch", "-"], input="\n".join(commands), text=True, check=True)


def _change_rules(verb: str, links: Iterable[Link], action: str) -> None:
    # A rule matches the incoming device, so it skips a packet that a relay has returned.
    directions = (direction for link in links for direction in itertools.permutations(link))
    _ip(*(f"rule {verb} iif host{source} to {address(target)} {action}" for source, target in directions))


class Network:
    """The hosts and their links. Every change applies to both directions of a link."""

    def __init__(self) -> None:
        if os.getpid() != 1:
            raise TrialError("a worker needs its own namespaces; start it with `just bench-sick`")
        self.relays: list[subprocess.Popen[bytes]] = []
        # `ip netns` keeps its names under /run.
        subprocess.run(["mount", "--no-mtab", "-t", "tmpfs", "tmpfs", "/run"], check=True)
        for setting, value in {"ip_forward": "1", "conf/all/rp_filter": "0", "conf/default/rp_filter": "0"}.items():
            Path("/proc/sys/net/ipv4", setting).write_text(value)
        for host in HOSTS:
            router = f"10.0.{host}.1"
            _ip(
                f"netns add host{host}",
                f"link add host{host} type veth peer name eth0 netns host{host}",
                f"address add {router}/24 dev host{host}",
                f"link set host{host} up",
            )
            _ip(
                "link set lo up",
                f"address add {address(host)}/24 dev eth0",
                "link set eth0 up",
                f"route add default via {router}",
                host=host,
            )

    def command_on(self, host: int, *command: str | Path) -> list[str | Path]:
        return ["nsenter", f"--net=/run/netns/host{host}", *command]

    def cut(self, links: Iterable[Link]) -> None:
        """Drops all packets, without an ICMP error."""
        _change_rules("add", links, "blackhole")

    def restore(self, links: Iterable[Link]) -> None:
        """Undoes `cut`."""
        _change_rules("delete", links, "blackhole")

    def impair(self, links: Iterable[Link], *, round_trip: float = 0, loss: float = 0) -> None:
        """Adds `round_trip` seconds, and drops the share `loss` of packets, in place of any earlier impairment."""
        table = len(self.relays) + 1
        device = f"relay{table}"
        program = Path(__file__).with_name("relay.py")
        relay = subprocess.Popen(
            [sys.executable, "-IS", program, device, str(round_trip / 2), str(loss)], stdout=subprocess.PIPE
        )
        self.relays.append(relay)
        if not relay.stdout or not relay.stdout.readline():
            raise TrialError("the relay could not create a TUN device")
        _ip(f"link set {device} txqueuelen 10000 up", f"route add default dev {device} table {table}")
        _change_rules("add", links, f"table {table}")
