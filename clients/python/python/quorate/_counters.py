"""Counters with an expiry, as `limits` needs them, on one policy with windows that start at the first use.

A hit is a check with the library's limit, so that the cluster sees denials, and applies blocks and overrides. A fixed
window also counts the hits that exceed its limit, so an adjustment follows such a denial.

A moving window is a sliding log, under a second policy.

A sliding window counter uses one counter for each period of the cluster's clock. The previous period's count no longer
changes, so the current one can be checked atomically against what that count leaves of the limit. If two
periods are longer than a counter can last, the log takes their place. Each period has its own key, so lasting blocks
and overrides are read from the key without a period.
"""

import contextlib
import math
import time
from typing import TypeVar

from ._base import BaseClient
from ._counts import MAX_LIMIT, Count, is_locked_out, limit_in_force, limit_of, shifted
from ._errors import CostAboveMaxError, Error, ForbiddenError, InvalidError, UnavailableError, UnknownPolicyError
from ._keys import bounded
from ._log import Warnings
from ._native import Adjusted, Call, Decision, LimitSpec
from ._overlap import started
from ._run import Steps

T = TypeVar("T")

# The policy in deploy/adapter-policy.toml.
DEFAULT_POLICY = "counters"
# An attempt is repeated if the period ends during it, or if this machine's clock had suggested another period.
_ATTEMPTS = 5
_LONGEST_WINDOW_SECONDS = 366 * 86_400
_MAX_LOG_LIMIT = 100_000
# How long a policy's refusal of limits affects later hits.
_PROBE_INTERVAL_SECONDS = 10


class Counters:
    def __init__(self, client: BaseClient, policy: str, prefix: str) -> None:
        self.client, self._policy, self._prefix = client, policy, prefix
        self._log_policy, self._uses_logs = f"{policy}-moving", False
        # The cluster's clock minus this machine's, as last seen.
        self._offset = 0.0
        self._warnings = Warnings()
        # A time of `time.monotonic`.
        self._refuses_limits_until = -math.inf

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

    def _read(self, key: str, limit: int | None) -> Call[Decision]:
        spec = LimitSpec(self._policy, key, 0, limit and min(limit, MAX_LIMIT))
        # A fallback would have to invent a count.
        return self.client._connection.peek(spec, None, "fail_closed")

    def _peek(self, key: str, limit: int | None = None) -> Steps[Decision]:
        return self._send(self._read(key, limit))

    def _check(self, spec: LimitSpec) -> Steps[Decision]:
        return self._send(self.client._connection.check((spec,), on_unavailable="fail_closed"))

    def _adjust(self, key: str, amount: int, expiry: int) -> Steps[Adjusted]:
        return self._send(self.client._connection.adjust(self._policy, key, amount, expiry))

    def _add_unchecked(self, key: str, limit: int, expiry: int, amount: int) -> Steps[tuple[int, Count]]:
        adjusted = yield from self._adjust(key, amount, expiry)
        count = Count.of(adjusted, limit, limit)
        return count.used + (amount > 0 and is_locked_out(adjusted, limit)), count

    def add(self, key: str, expiry: int, amount: int, is_deduction: bool = False) -> Steps[tuple[int, Count]]:
        """Returns the total that `limits` compares with its limit, and the count."""
        name, limit = self._key(key), limit_of(key)
        if amount < 0 or time.monotonic() < self._refuses_limits_until:
            return (yield from self._add_unchecked(name, limit, expiry, amount))
        try:
            decision = yield from self._check(LimitSpec(self._policy, name, amount, min(limit, MAX_LIMIT), expiry))
        except (InvalidError, CostAboveMaxError) as error:
            # A policy of the user's own may lack `caller_limit`, or have a `max_cost`. Bad arguments fail again.
            result = yield from self._add_unchecked(name, limit, expiry, amount)
            self._warnings.warn("a hit is counted, but missing from the cluster's metrics: %s", error)
            if isinstance(error, InvalidError):
                self._refuses_limits_until = time.monotonic() + _PROBE_INTERVAL_SECONDS
            return result
        count = Count.decided(decision, limit)
        if decision.allowed and not decision.shadow_denied:
            return count.used, count
        if is_locked_out(decision, limit) and not is_deduction:
            # A ban has no end, and its callers should not come back at once.
            return count.used + amount, Count(count.used, time.time() + (decision.reset_after or expiry))
        try:
            adjusted = yield from self.logged(self._adjust(name, amount, expiry))
        except Error:
            # Under `swallow_errors`, an error would admit the request.
            return max(count.used + amount, limit + 1), count
        # If the window has ended since the denial, this hit is the first of the next.
        total = shifted(adjusted.used, limit_in_force(decision, limit), limit)
        return total, Count(total, time.time() + adjusted.reset_after)

    def count(self, key: str) -> Steps[Count]:
        name, limit = self._key(key), limit_of(key)
        if time.monotonic() >= self._refuses_limits_until:
            with contextlib.suppress(InvalidError):
                return Count.decided((yield from self._peek(name, limit)), limit)
        return Count.of((yield from self._peek(name)), limit, limit)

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
        try:
            decision = yield from self._check(self._log(key, amount, limit, expiry))
        except Error:
            # Only an override could have admitted such a cost.
            if amount > limit:
                return False
            raise
        return decision.allowed and not (decision.shadow_denied and amount > limit)

    def entries(self, key: str, limit: int, expiry: int) -> Steps[tuple[float, int]]:
        """Returns the time of the oldest entry of a moving window, and the units in it."""
        peek, sent = self.client._connection.peek, min(limit, _MAX_LOG_LIMIT)
        decision: Decision = yield from self._send(peek(self._log(key, 0, sent, expiry), None, "fail_closed"))
        in_force = limit if decision.limit == sent else limit_in_force(decision, limit)
        used = Count.of(decision, limit, in_force).used
        if used:
            # Under a limit of what is used, one more unit must wait for the oldest, or for the end of a block.
            decision = yield from self._send(peek(self._log(key, 1, decision.used or 1, expiry), None, "fail_closed"))
        return time.time() + (decision.retry_after or expiry) - expiry, used

    def is_healthy(self) -> Steps[bool]:
        try:
            yield from self._peek("health")
        except Error:
            return False
        return True

    def left_of_period(self, expiry: int) -> float:
        """Returns the seconds until the current period ends, by the cluster's clock as last seen."""
        return expiry - (time.time() + self._offset) % expiry

    def _previous(self, key: str, expiry: int) -> Steps[tuple[int, int, float]]:
        """Returns the current period, the previous one's count, and the seconds that are left of the current one."""
        for _ in range(_ATTEMPTS):
            period = int((time.time() + self._offset) // expiry)
            decision: Decision = yield from self._peek(self._period_key(key, period - 1))
            self._offset = decision.decided_at - time.time()
            if decision.decided_at // expiry == period:
                return period, decision.used, (period + 1) * expiry - decision.decided_at
        raise _too_slow(expiry)

    def _previous_and_status(self, key: str, limit: int, expiry: int) -> Steps[tuple[int, int, float, Decision]]:
        """Like `_previous`, and reads the key without a period in the same round trip."""
        try:
            status = started(self._read(self._key(key), limit))
        except Error:
            # The usual path explains the error, and lets other tasks run.
            status = self._peek(self._key(key), limit)
        period, previous, left = yield from self._previous(key, expiry)
        return period, previous, left, (yield from status)

    def take(self, key: str, limit: int, expiry: int, amount: int) -> Steps[bool]:
        if _needs_log(expiry):
            return (yield from self.append(key, limit, expiry, amount))
        for _ in range(_ATTEMPTS):
            period, previous, left, status = yield from self._previous_and_status(key, limit, expiry)
            in_force = limit_in_force(status, limit)
            if in_force is None:
                return True
            allowance = 0 if is_locked_out(status, limit) else in_force - math.floor(previous * left / expiry)
            try:
                # A hit that cannot fit is sent too, so that the cluster sees its denial.
                spec = LimitSpec(self._policy, self._period_key(key, period), amount, max(allowance, 0), left + expiry)
                decision = yield from self._check(spec)
            except Error:
                if amount > allowance:
                    return False
                raise
            if decision.decided_at // expiry == period:
                return decision.allowed and not (decision.shadow_denied and amount > allowance)
            # Others may already have read this period's count as final.
            yield self.client._connection.refund(decision, None)
        raise _too_slow(expiry)

    def periods(self, key: str, expiry: int) -> Steps[tuple[int, float, int, float]]:
        limit = limit_of(key)
        if _needs_log(expiry):
            oldest, used = yield from self.entries(key, limit, expiry)
            return 0, 0.0, used, oldest + 2 * expiry - time.time()
        for _ in range(_ATTEMPTS):
            period, previous, _left, status = yield from self._previous_and_status(key, limit, expiry)
            current = yield from self._peek(self._period_key(key, period), limit)
            left = (period + 1) * expiry - current.decided_at
            if left <= 0:
                continue
            if is_locked_out(status, limit) or is_locked_out(current, limit):
                return 0, 0.0, limit, left + expiry
            if (in_force := limit_in_force(current, limit)) != limit:
                return 0, 0.0, shifted(current.used, in_force, limit), left + expiry
            if (in_force := limit_in_force(status, limit)) != limit:
                used = math.floor(previous * left / expiry) + current.used
                return 0, 0.0, shifted(used, in_force, limit), left + expiry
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
