"""Counters with an expiry, as `limits` needs them, on one policy with windows that start at the first use.

A moving window is a sliding log, under a second policy.

A sliding window counter uses one counter for each period of the cluster's clock. The previous period's count no longer
changes, so the current one can be checked atomically against what that count leaves of the limit. If two
periods are longer than a counter can last, the log takes their place.
"""

import math
import time
from typing import NamedTuple, TypeVar

from ._base import BaseClient
from ._errors import Error, ForbiddenError, UnavailableError, UnknownPolicyError
from ._keys import bounded
from ._log import Warnings
from ._native import Adjusted, Call, Decision, LimitSpec
from ._run import Steps

T = TypeVar("T")

# The policy in deploy/adapter-policy.toml.
DEFAULT_POLICY = "counters"
# An attempt is repeated if the period ends during it, or if this machine's clock had suggested another period.
_ATTEMPTS = 5
_LONGEST_WINDOW_SECONDS = 366 * 86_400


class Count(NamedTuple):
    """The units in a fixed window, and its end on this machine's clock."""

    used: int
    reset_at: float

    @staticmethod
    def of(answer: Adjusted | Decision) -> "Count":
        return Count(answer.used, time.time() + answer.reset_after)


class Counters:
    def __init__(self, client: BaseClient, policy: str, prefix: str) -> None:
        self.client, self._policy, self._prefix = client, policy, prefix
        self._log_policy, self._uses_logs = f"{policy}-moving", False
        # The cluster's clock minus this machine's, as last seen.
        self._offset = 0.0
        self._warnings = Warnings()

    def logged(self, hit: Steps[T]) -> Steps[T]:
        """Warns if `hit` fails, because the libraries can swallow the error without a trace."""
        try:
            return (yield from hit)
        except Error as error:
            self._warnings.warn("cannot count a hit: %s", error)
            raise

    def _send(self, call: Call[T]) -> Steps[T]:
        """Makes `call`. If a default policy is missing, the error names the file that has it."""
        try:
            result: T = yield call
        except UnknownPolicyError as error:
            if self._policy != DEFAULT_POLICY:
                raise
            advice = "apply deploy/adapter-policy.toml, which has the storage's default policies"
            raise UnknownPolicyError(f"{advice}: {error}", error.kind, error.may_have_charged) from error
        return result

    def _key(self, key: str) -> str:
        return bounded(self._prefix + key)

    def _period_key(self, key: str, period: int) -> str:
        # The braces put all periods on one shard, and thus on one clock.
        return f"{{{self._key(key)}}}/{period}"

    def _peek(self, key: str) -> Steps[Decision]:
        # A fallback would have to invent a count.
        return self._send(self.client._connection.peek(LimitSpec(self._policy, key, 0), None, "fail_closed"))

    def add(self, key: str, expiry: int, amount: int, is_deduction: bool = False) -> Steps[tuple[int, Count]]:
        """Returns the total that `limits` compares with its limit, and the count. Here, every hit counts."""
        adjust = self.client._connection.adjust(self._policy, self._key(key), amount, expiry, fails_fast=True)
        adjusted = yield from self._send(adjust)
        return adjusted.used, Count.of(adjusted)

    def count(self, key: str) -> Steps[Count]:
        return Count.of((yield from self._peek(self._key(key))))

    def clear(self, key: str) -> Steps[None]:
        yield from self._send(self.client._connection.reset(self._policy, self._key(key), None))
        try:
            yield from self._send(self.client._connection.reset(self._log_policy, self._key(key), None))
        except (UnknownPolicyError, ForbiddenError):
            # Only an application with moving windows needs that policy.
            if self._uses_logs:
                raise

    def _log(self, key: str, cost: int, limit: int | None, expiry: int) -> LimitSpec:
        self._uses_logs = True
        return LimitSpec(self._log_policy, self._key(key), cost, limit, expiry)

    def append(self, key: str, limit: int, expiry: int, amount: int) -> Steps[bool]:
        if amount > limit:
            return False
        check = self.client._connection.check((self._log(key, amount, limit, expiry),), on_unavailable="fail_closed")
        return bool((yield from self._send(check)))

    def entries(self, key: str, expiry: int) -> Steps[tuple[float, int]]:
        """Returns the time of the oldest entry of a moving window, and the units in it."""
        peek = self.client._connection.peek
        decision: Decision = yield from self._send(peek(self._log(key, 0, None, expiry), None, "fail_closed"))
        if decision.used:
            # Under a limit of what is used, one more unit must wait for the oldest.
            decision = yield from self._send(peek(self._log(key, 1, decision.used, expiry), None, "fail_closed"))
        return time.time() + (decision.retry_after or expiry) - expiry, decision.used

    def is_healthy(self) -> Steps[bool]:
        try:
            yield from self._peek("health")
        except Error:
            return False
        return True

    def _previous(self, key: str, expiry: int) -> Steps[tuple[int, int, float]]:
        """Returns the current period, the previous one's count, and the seconds that are left of the current one."""
        for _ in range(_ATTEMPTS):
            period = int((time.time() + self._offset) // expiry)
            decision: Decision = yield from self._peek(self._period_key(key, period - 1))
            self._offset = decision.decided_at - time.time()
            if decision.decided_at // expiry == period:
                return period, decision.used, (period + 1) * expiry - decision.decided_at
        raise _too_slow(expiry)

    def take(self, key: str, limit: int, expiry: int, amount: int) -> Steps[bool]:
        if _needs_log(expiry):
            return (yield from self.append(key, limit, expiry, amount))
        connection = self.client._connection
        for _ in range(_ATTEMPTS):
            period, previous, left = yield from self._previous(key, expiry)
            allowance = limit - math.floor(previous * left / expiry)
            if amount > allowance:
                return False
            current = LimitSpec(self._policy, self._period_key(key, period), amount, allowance, left + expiry)
            decision: Decision = yield from self._send(connection.check((current,), on_unavailable="fail_closed"))
            if decision.decided_at // expiry == period:
                return decision.allowed
            # Others may already have read this period's count as final.
            yield connection.refund(decision, None)
        raise _too_slow(expiry)

    def periods(self, key: str, expiry: int) -> Steps[tuple[int, float, int, float]]:
        if _needs_log(expiry):
            oldest, used = yield from self.entries(key, expiry)
            return 0, 0.0, used, oldest + 2 * expiry - time.time()
        for _ in range(_ATTEMPTS):
            period, previous, _left = yield from self._previous(key, expiry)
            current: Decision = yield from self._peek(self._period_key(key, period))
            left = (period + 1) * expiry - current.decided_at
            if left > 0:
                return previous, left if previous else 0.0, current.used, left + expiry
        raise _too_slow(expiry)

    def clear_periods(self, key: str, expiry: int) -> Steps[None]:
        if _needs_log(expiry):
            return (yield from self.clear(key))
        period, _, _ = yield from self._previous(key, expiry)
        for one in (period - 1, period):
            yield from self._send(self.client._connection.reset(self._policy, self._period_key(key, one), None))


def _needs_log(expiry: int) -> bool:
    return 2 * expiry > _LONGEST_WINDOW_SECONDS


def _too_slow(expiry: int) -> Error:
    return UnavailableError(f"the cluster answers too slowly for a sliding window of {expiry} s", "deadline")
