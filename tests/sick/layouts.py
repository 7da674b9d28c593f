"""Lists the distances at which latency is measured."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Layout:
    """Round trips in seconds: between two of the nodes, and from each to the third, which begins as a follower."""

    title: str
    near: float
    far: float


LAYOUTS = {
    "all-2ms": Layout("all 2 ms apart", 0.002, 0.002),
    "one-60ms": Layout("one 60 ms away", 0.002, 0.06),
    "all-60ms": Layout("all 60 ms apart", 0.06, 0.06),
    "all-150ms": Layout("all 150 ms apart", 0.15, 0.15),
}
POLICIES = ("plain", "escrow")
