"""Fixed windows that are aligned to the clock, with one policy for each length.

A hit is a check with the real limit, so the leader can grant it from escrow, and deny it without a log entry. `limits`
passes the limit only as part of the key. The key alone selects the policy, so that hits, reads and resets agree.
"""

import time
from typing import NamedTuple, TypeVar

from ._counters import Counters
from ._counts import MAX_LIMIT, Count, rate_of
from ._errors import InvalidError, UnknownPolicyError
from ._native import Call, Decision, LimitSpec
from ._run import Steps

T = TypeVar("T")

# The suffixes of the policies in deploy/adapter-policy-aligned.toml, by the window's seconds.
WINDOWS = {1: "1s", 10: "10s", 60: "1m", 300: "5m", 600: "10m", 900: "15m", 3600: "1h", 86_400: "1d"}


class _Window(NamedTuple):
    policy: str
    limit: int
    seconds: int

    def count_after(self, decision: Decision) -> Count:
        count = Count.decided(decision, self.limit)
        if decision.reset_after:
            return count
        # The cluster keeps no window for a key without a grant, but the clock has one.
        return count._replace(reset_at=time.time() + self.seconds - decision.decided_at % self.seconds)


def _explained(call: Call[T]) -> Steps[T]:
    try:
        result: T = yield call
    except UnknownPolicyError as error:
        advice = "the option `aligned` needs the policies of deploy/adapter-policy-aligned.toml"
        raise UnknownPolicyError(f"{advice}: {error}", error.kind) from error
    return result


class AlignedCounters(Counters):
    def _window(self, key: str) -> _Window | None:
        """Returns None if the key has no aligned policy."""
        rate = rate_of(key)
        if rate is None or rate.seconds not in WINDOWS or rate.limit > MAX_LIMIT:
            return None
        return _Window(f"{self._policy}-{WINDOWS[rate.seconds]}", *rate)

    def add(self, key: str, expiry: int, amount: int, is_deduction: bool = False) -> Steps[tuple[int, Count]]:
        window = self._window(key)
        if window is None:
            return (yield from super().add(key, expiry, amount, is_deduction))
        if expiry != window.seconds:
            raise InvalidError(f"with `aligned`, the expiry must be the key's {window.seconds} s, not {expiry} s")
        connection, name = self.client._connection, self._key(key)
        if amount >= 0:
            spec = LimitSpec(window.policy, name, amount, window.limit)
            decision: Decision = yield from _explained(connection.check((spec,), on_unavailable="fail_closed"))
            count = window.count_after(decision)
            if decision.allowed:
                return count.used, count
            if not (is_deduction and decision.remaining):
                return max(count.used + amount, window.limit + 1), count
        # Units are given back, or work is done that did not fit. Left uncounted, it could be repeated without end.
        yield from _explained(connection.adjust(window.policy, name, amount, None))
        # An adjustment does not know the limit, on which a forfeit's part of the count depends.
        count = yield from self.count(key)
        return count.used, count

    def count(self, key: str) -> Steps[Count]:
        window = self._window(key)
        if window is None:
            return (yield from super().count(key))
        spec = LimitSpec(window.policy, self._key(key), 0, window.limit)
        decision = yield from _explained(self.client._connection.peek(spec, None, "fail_closed"))
        return window.count_after(decision)

    def clear(self, key: str) -> Steps[None]:
        if window := self._window(key):
            yield from _explained(self.client._connection.reset(window.policy, self._key(key), None))
        # The key may be that of a moving window.
        yield from super().clear(key)
