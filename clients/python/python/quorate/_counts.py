"""Translates the cluster's answers into the counts that `limits` compares with its own limit.

A storage cannot deny a fixed window's hit, or change a limit. So a block or an override reaches the library as a count
that leaves as much of the library's limit as the key has left in the cluster.
"""

import time
from typing import NamedTuple

from ._native import Adjusted, Decision

# The largest limit that a check may supply. It stands in for a limit that is unknown.
MAX_LIMIT = 10**12
_DAY = 86_400
_UNIT_SECONDS = {"second": 1, "minute": 60, "hour": 3600, "day": _DAY, "month": 30 * _DAY, "year": 360 * _DAY}


class Rate(NamedTuple):
    limit: int
    seconds: int


def rate_of(key: str) -> Rate | None:
    """Parses a key such as "LIMITER/alice/100/5/minute". `limits` passes a fixed window's limit in no other way."""
    match key.rsplit("/", 3):
        case [_, limit, multiple, unit] if unit in _UNIT_SECONDS and limit.isdecimal() and multiple.isdecimal():
            return Rate(int(limit), int(multiple) * _UNIT_SECONDS[unit])
    return None


def limit_of(key: str) -> int:
    rate = rate_of(key)
    return rate.limit if rate else MAX_LIMIT


def is_enforced(decision: Decision) -> bool:
    return not any(one.shadow for one in decision.limits)


def limit_in_force(decision: Decision, limit: int) -> int | None:
    """Returns the limit that a plan or an override puts in place of `limit`, or that one. None means unlimited."""
    return limit if decision.limit == min(limit, MAX_LIMIT) or not is_enforced(decision) else decision.limit


def is_locked_out(answer: Adjusted | Decision, limit: int) -> bool:
    """Returns whether the key is blocked or banned."""
    if answer.remaining != 0 or answer.limit is None:
        return False
    if isinstance(answer, Decision):
        if not is_enforced(answer):
            return False
        if answer.reason == "block":
            return True
    # Reads give no reason.
    return answer.used < answer.limit or answer.limit == 0 < limit


def shifted(used: int, in_force: int | None, limit: int) -> int:
    """Returns the count that is as far from `limit` as `used` is from `in_force`."""
    if in_force is None:
        return 0
    if limit == MAX_LIMIT and used <= in_force:
        return used
    return max(0, used + limit - in_force)


class Count(NamedTuple):
    """The units that the library sees in a window, and the window's end on this machine's clock."""

    used: int
    reset_at: float

    @staticmethod
    def of(answer: Adjusted | Decision, limit: int, in_force: int | None) -> "Count":
        is_full = is_locked_out(answer, limit)
        used = max(answer.used, limit) if is_full else shifted(answer.used, in_force, limit)
        return Count(used, time.time() + answer.reset_after)

    @staticmethod
    def decided(decision: Decision, limit: int) -> "Count":
        """Returns the count after a check or a peek that has supplied `limit`."""
        return Count.of(decision, limit, limit_in_force(decision, limit))
