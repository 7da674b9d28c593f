"""Counters with an expiry, as `limits` needs them, on one policy with windows that start at the first use.

A sliding window counter uses one counter for each period of the cluster's clock. The previous period's count no longer
changes, so the current one can be checked atomically against what that count leaves of the limit.
"""

import math
import time

from ._base import BaseClient
from ._errors import Error, UnavailableError
from ._keys import bounded
from ._native import Call, Decision
from ._run import Steps

# An attempt is repeated if the period ends during it, or if this machine's clock had suggested another period.
_ATTEMPTS = 5


class Counters:
    def __init__(self, client: BaseClient, policy: str, prefix: str) -> None:
        self.client, self._policy, self._prefix = client, policy, prefix
        # The cluster's clock minus this machine's, as last seen.
        self._offset = 0.0

    def _key(self, key: str) -> str:
        return bounded(self._prefix + key)

    def _period_key(self, key: str, period: int) -> str:
        # The braces put all periods on one shard, and thus on one clock.
        return f"{{{self._key(key)}}}/{period}"

    def _peek(self, key: str) -> Call[Decision]:
        # A fallback would have to invent a count.
        return self.client._connection.peek((self._policy, key, 0, None, None), None, "fail_closed")

    def add(self, key: str, expiry: int, amount: int) -> Steps[int]:
        adjusted = yield self.client._connection.adjust(self._policy, self._key(key), amount, expiry, None, True)
        return int(adjusted.used)

    def count(self, key: str) -> Steps[int]:
        return int((yield self._peek(self._key(key))).used)

    def expiry(self, key: str) -> Steps[float]:
        decision: Decision = yield self._peek(self._key(key))
        return time.time() + decision.reset_after

    def clear(self, key: str) -> Steps[None]:
        yield self.client._connection.reset(self._policy, self._key(key), None)

    def is_healthy(self) -> Steps[bool]:
        try:
            yield self._peek("health")
        except Error:
            return False
        return True

    def _previous(self, key: str, expiry: int) -> Steps[tuple[int, int, float]]:
        """Returns the current period, the previous one's count, and the seconds that are left of the current one."""
        for _ in range(_ATTEMPTS):
            period = int((time.time() + self._offset) // expiry)
            decision: Decision = yield self._peek(self._period_key(key, period - 1))
            self._offset = decision.decided_at - time.time()
            if decision.decided_at // expiry == period:
                return period, decision.used, (period + 1) * expiry - decision.decided_at
        raise _too_slow(expiry)

    def take(self, key: str, limit: int, expiry: int, amount: int) -> Steps[bool]:
        connection = self.client._connection
        for _ in range(_ATTEMPTS):
            period, previous, left = yield from self._previous(key, expiry)
            allowance = limit - math.floor(previous * left / expiry)
            if amount > allowance:
                return False
            current = (self._policy, self._period_key(key, period), amount, allowance, left + expiry)
            decision: Decision = yield connection.check((current,), None, None, "fail_closed")
            if decision.decided_at // expiry == period:
                return decision.allowed
            # Others may already have read this period's count as final.
            yield connection.refund(decision, None)
        raise _too_slow(expiry)

    def periods(self, key: str, expiry: int) -> Steps[tuple[int, float, int, float]]:
        for _ in range(_ATTEMPTS):
            period, previous, _left = yield from self._previous(key, expiry)
            current: Decision = yield self._peek(self._period_key(key, period))
            left = (period + 1) * expiry - current.decided_at
            if left > 0:
                return previous, left if previous else 0.0, current.used, left + expiry
        raise _too_slow(expiry)

    def clear_periods(self, key: str, expiry: int) -> Steps[None]:
        period, _, _ = yield from self._previous(key, expiry)
        for one in (period - 1, period):
            yield self.client._connection.reset(self._policy, self._period_key(key, one), None)


def _too_slow(expiry: int) -> Error:
    return UnavailableError(f"the cluster answers too slowly for a sliding window of {expiry} s", "deadline")
