"""A cluster in the test's own process. It runs the same state machine as real nodes, with a manual clock."""

import os
from pathlib import Path
from typing import Any

from . import _native
from ._aligned import WINDOWS
from ._clients import AsyncClient, Client
from ._types import Key, Seconds

__all__ = ["ADAPTER_POLICY", "ALIGNED_POLICY", "FakeCluster"]

# The policies that `quorate.limits` needs.
ADAPTER_POLICY = """
[[policy]]
name = "counters"
algorithm = "fixed_window"
align = "first_use"
limit = 1000
window = "366d"
caller_limit = true
caller_window = true
description = "Counters of the adapters for Python and Node"

[[policy]]
name = "counters-moving"
algorithm = "sliding_log"
limit = 1000
window = "366d"
caller_limit = true
caller_window = true
"""

# The further policies that its option `aligned` needs.
ALIGNED_POLICY = "".join(
    f"""
[[policy]]
name = "counters-{window}"
algorithm = "fixed_window"
limit = 4_294_967_295
window = "{window}"
caller_limit = true
"""
    + ("" if window == "1d" else 'escrow = "2%"\n')
    + 'description = "Aligned counters of the adapters for Python and Node"\n'
    for window in WINDOWS.values()
)


def _text(policies: str | os.PathLike[str]) -> str:
    return policies if isinstance(policies, str) else Path(policies).read_text(encoding="utf-8-sig")


class FakeCluster:
    """A cluster with `policies`: the text of a policy file, or its `Path`.

    Its clock starts at 2027-01-15 08:00:00 UTC, and moves only with `advance`.
    """

    def __init__(self, policies: str | os.PathLike[str] = "") -> None:
        self._cluster = _native.FakeCluster(_text(policies))

    def _settings(self, settings: dict[str, Any]) -> dict[str, Any]:
        return {"timeout": 1, "connect_timeout": 1, **settings, "_fake": self._cluster}

    def client(self, **settings: Any) -> Client:
        """Returns a client with the settings of `Client`, and a default timeout of one second."""
        return Client(**self._settings(settings))

    def async_client(self, **settings: Any) -> AsyncClient:
        """Like `client`, for asyncio."""
        return AsyncClient(**self._settings(settings))

    def advance(self, time: Seconds) -> None:
        """Moves the cluster's clock forward."""
        self._cluster.advance(time)

    def apply(self, policies: str | os.PathLike[str], *, discard_credits: bool = False) -> None:
        """Adds policies and plans, or replaces those with the same names. Dropping balances needs `discard_credits`."""
        self._cluster.apply(_text(policies), discard_credits)

    def set_unavailable(self, unavailable: bool = True) -> None:
        """Takes all nodes down, or brings them back. The outage covers every call of a client."""
        self._cluster.set_unavailable(unavailable)

    def deny(self, policy: str, retry_after: Seconds | None = 1) -> None:
        """Denies every check of the policy, until `decide` is called."""
        self._cluster.deny(policy, retry_after)

    def decide(self, policy: str) -> None:
        """Undoes `deny`. Clients repeat a cached denial until the clock has advanced by a second."""
        self._cluster.decide(policy)

    def granted(self, policy: str, key: Key) -> int:
        """Returns the units that checks have charged to the key. Refunds are not subtracted."""
        return self._cluster.granted(policy, key)

    def remaining(self, policy: str, key: Key) -> int | None:
        """Returns the units that the key has left, or None if no limit applies."""
        return self._cluster.remaining(policy, key)
