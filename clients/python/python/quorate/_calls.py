"""The operations of both clients. Each returns a native call, which a client waits for or awaits."""

from collections.abc import Iterable

from . import _native
from ._base import BaseClient
from ._changes import PlanChangeResult, PlanWarning
from ._errors import InvalidError
from ._grants import NativeReservation
from ._native import Adjusted, Call, Decision, Plan, ResetOutcome, Usage
from ._types import Anchor, Fallback, Floor, Instant, Key, Limit, Seconds, fields_of


def check(
    self: BaseClient,
    policy: str,
    key: Key,
    cost: int = 1,
    *,
    limit: int | None = None,
    window: Seconds | None = None,
    leave: Floor | None = None,
    max_delay: Seconds | None = None,
    request_id: str | None = None,
    request_ttl: Seconds | None = None,
    retry: bool = False,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[Decision]:
    """Checks `key` against the limit of `policy`, and charges `cost` if the request is allowed.

    Args:
        policy: The policy's name.
        key: Who or what is limited, in 1 to 1,024 bytes.
        cost: The units to charge.
        limit: The key's limit, under a policy with `caller_limit = true`.
        window: The length of the window that this call may start, under a policy with `caller_window = true`.
        leave: A floor, in units or as "30%" of the limit. The cost is granted only if that much more would be.
        max_delay: Under a leaky bucket, the longest `delay` to accept.
        request_id: Makes the call safe to repeat from any process: a repeat for this key gets the first grant.
        request_ttl: How long that answer is kept, from 10 seconds to 24 hours. The default is 10 minutes.
        retry: Whether an earlier call with `request_id` may still arrive. A denial is then kept too, and
            `may_have_charged` covers that call.
        timeout: Replaces the client's timeout.
        on_unavailable: Replaces the policy's outcome for an outage. With `request_id`, it can only be "fail_closed".
    """
    fields = ((policy, key, cost, limit, window, leave, False),)
    if request_id is None and request_ttl is None and not retry:
        return self._connection.check(fields, max_delay, timeout, on_unavailable)
    return self._connection.check_once(fields, max_delay, (request_id, request_ttl, retry, timeout), on_unavailable)


def check_all(
    self: BaseClient,
    limits: Iterable[Limit],
    *,
    max_delay: Seconds | None = None,
    request_id: str | None = None,
    request_ttl: Seconds | None = None,
    retry: bool = False,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[Decision]:
    """Checks 1 to 16 limits together. Either all of them are charged, or none is."""
    fields = [fields_of(one) for one in limits]
    if request_id is None and request_ttl is None and not retry:
        return self._connection.check(fields, max_delay, timeout, on_unavailable)
    return self._connection.check_once(fields, max_delay, (request_id, request_ttl, retry, timeout), on_unavailable)


def peek(
    self: BaseClient,
    policy: str,
    key: Key,
    cost: int = 1,
    *,
    limit: int | None = None,
    window: Seconds | None = None,
    leave: Floor | None = None,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[Decision]:
    """Returns the decision that `check` would return, and charges nothing."""
    return self._connection.peek((policy, key, cost, limit, window, leave, False), timeout, on_unavailable)


def acquire(
    self: BaseClient,
    policy: str,
    key: Key,
    cost: int = 1,
    *,
    wait: Seconds = 10,
    limit: int | None = None,
    window: Seconds | None = None,
    leave: Floor | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[Decision]:
    """Waits up to `wait` until the limit allows the request. Returns a denial as soon as that is known to be too short.

    Calls of this process that wait for the same limits and floors are served in order. If the call is interrupted or
    canceled, its charge is refunded.
    """
    return self._connection.acquire(((policy, key, cost, limit, window, leave, False),), wait, on_unavailable)


def acquire_all(
    self: BaseClient, limits: Iterable[Limit], *, wait: Seconds = 10, on_unavailable: Fallback | None = None
) -> Call[Decision]:
    """Like `acquire`, for several limits that are charged together or not at all."""
    return self._connection.acquire([fields_of(one) for one in limits], wait, on_unavailable)


def reserve(
    self: BaseClient,
    policy: str,
    key: Key,
    cost: int = 1,
    *,
    ttl: Seconds = 60,
    wait: Seconds | None = None,
    limit: int | None = None,
    window: Seconds | None = None,
    leave: Floor | None = None,
    request_id: str | None = None,
    request_ttl: Seconds | None = None,
    retry: bool = False,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[tuple[Decision, NativeReservation]]:
    """Charges an estimate that can be corrected once, within `ttl`. A `with` block raises `RateLimited` if denied.

    With `wait`, it waits up to that long as `acquire` does, and `timeout` has no effect.
    """
    return reserve_all(
        self,
        [Limit(policy, key, cost, limit, window, leave=leave)],
        ttl=ttl,
        wait=wait,
        request_id=request_id,
        request_ttl=request_ttl,
        retry=retry,
        timeout=timeout,
        on_unavailable=on_unavailable,
    )


def reserve_all(
    self: BaseClient,
    limits: Iterable[Limit],
    *,
    ttl: Seconds = 60,
    wait: Seconds | None = None,
    request_id: str | None = None,
    request_ttl: Seconds | None = None,
    retry: bool = False,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[tuple[Decision, NativeReservation]]:
    """Like `reserve`, for several limits that are charged together or not at all."""
    fields = [fields_of(one) for one in limits]
    if request_id is None and request_ttl is None and not retry:
        return self._connection.reserve(fields, ttl, wait, timeout, on_unavailable)
    if wait is not None:
        raise InvalidError(
            "a reservation with a request_id cannot wait, since a repeat may get its first denial", "invalid"
        )
    return self._connection.reserve_once(fields, ttl, (request_id, request_ttl, retry, timeout), on_unavailable)


def permit(
    self: BaseClient,
    policy: str,
    key: Key,
    cost: int = 1,
    *,
    wait: Seconds | None = None,
    leave: Floor | None = None,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[tuple[Decision, _native.Permit]]:
    """Takes a place under a concurrency limit, within `wait` if given. A `with` block raises `RateLimited` if denied."""
    return self._connection.permit(((policy, key, cost, None, None, leave, False),), wait, timeout, on_unavailable)


def permit_all(
    self: BaseClient,
    limits: Iterable[Limit],
    *,
    wait: Seconds | None = None,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[tuple[Decision, _native.Permit]]:
    """Like `check_all`, but holds the concurrency limits among `limits` as one permit. The others stay charged."""
    return self._connection.permit([fields_of(one) for one in limits], wait, timeout, on_unavailable)


def refund(self: BaseClient, decision: Decision, *, timeout: Seconds | None = None) -> Call[int]:
    """Undoes the charge of a check, and returns the number of limits that changed. A second refund does nothing."""
    return self._connection.refund(decision, timeout)


def adjust(
    self: BaseClient,
    policy: str,
    key: Key,
    units: int,
    *,
    window: Seconds | None = None,
    request_id: str | None = None,
    request_ttl: Seconds | None = None,
    retry: bool = False,
    timeout: Seconds | None = None,
) -> Call[Adjusted]:
    """Records usage without checking the limit. Negative `units` give usage back, which needs the right to."""
    if request_id is None and request_ttl is None and not retry:
        return self._connection.adjust(policy, key, units, window, timeout, False)
    return self._connection.adjust_once(policy, key, units, window, (request_id, request_ttl, retry, timeout))


def block(self: BaseClient, policy: str, key: Key, duration: Seconds, *, timeout: Seconds | None = None) -> Call[float]:
    """Denies the key's calls for `duration`, in all processes. Returns the seconds until its block ends.

    It never shortens a block. More than an hour needs the operator role.
    """
    return self._connection.block(policy, key, duration, timeout)


def reset(self: BaseClient, policy: str, key: Key, *, timeout: Seconds | None = None) -> Call[bool | None]:
    """Clears a key's usage and lifts its block, and returns whether it had any. It needs the right to reset."""
    return self._connection.reset(policy, key, timeout)


def reset_outcome(self: BaseClient, policy: str, key: Key, *, timeout: Seconds | None = None) -> Call[ResetOutcome]:
    """Like `reset`, and also returns the recorded total that was cleared."""
    return self._connection.reset_outcome(policy, key, timeout)


def assign_plan(
    self: BaseClient,
    key: Key,
    plan: str,
    *,
    anchor: Anchor | None = None,
    at: Instant | None = None,
    end_period: bool = False,
    as_of: Instant | None = None,
) -> Call[PlanChangeResult]:
    """Assigns a key to a plan. The key keeps its usage, unless its period ends.

    Args:
        key: The customer's key.
        plan: The plan's name.
        anchor: The start of one billing period, in each policy's time zone unless it has an offset. Without one, the
            key loses the anchor that it had.
        at: Schedules the change for an instant, or for "period-end".
        end_period: Whether the key's running calendar windows end when the change takes effect.
        as_of: The time of the event in the billing system. A change older than the key's last one is ignored.
    """
    return self._connection.billing().assign(key, plan, anchor, (at, end_period, as_of))


def unassign_plan(
    self: BaseClient, key: Key, *, at: Instant | None = None, end_period: bool = False, as_of: Instant | None = None
) -> Call[bool]:
    """Ends a key's assignment, with the options of `assign_plan`. Returns whether it had one."""
    return self._connection.billing().unassign(key, (at, end_period, as_of))


def unassign_plan_outcome(
    self: BaseClient, key: Key, *, at: Instant | None = None, end_period: bool = False, as_of: Instant | None = None
) -> Call[PlanChangeResult]:
    """Like `unassign_plan`, with the result that `assign_plan` has."""
    return self._connection.billing().unassign_outcome(key, (at, end_period, as_of))


def unschedule_plan(self: BaseClient, key: Key, *, as_of: Instant | None = None) -> Call[PlanChangeResult]:
    """Removes a key's scheduled change."""
    return self._connection.billing().unschedule(key, as_of)


def plans(self: BaseClient) -> Call[list[Plan]]:
    """Returns the plans, in the order of their names."""
    return self._connection.billing().plans()


def usage(self: BaseClient, policy: str, key: Key) -> Call[list[Usage]]:
    """Returns a key's ended and closing windows, oldest first, then its running one. The policy must record usage."""
    return self._connection.billing().usage(policy, key)


def set_override(
    self: BaseClient,
    policy: str,
    key: Key,
    *,
    limit: int | None = None,
    window: Seconds | None = None,
    anchor: Anchor | None = None,
    capacity: int | None = None,
    refill: str | None = None,
    queue: int | None = None,
    rate: str | None = None,
    unlimited: bool = False,
    ttl: Seconds | None = None,
    reason: str = "",
) -> Call[PlanWarning | None]:
    """Gives one key other numbers, for `ttl` or until they are removed. Rates are written as "100/m".

    Returns a warning if the anchor names a time zone, which is dropped.
    """
    fields = {
        "limit": limit,
        "window": window,
        "anchor": anchor,
        "capacity": capacity,
        "refill": refill,
        "queue": queue,
        "rate": rate,
        "unlimited": unlimited,
        "ttl": ttl,
        "reason": reason,
    }
    return self._connection.billing().set_override(policy, key, fields)


def remove_override(self: BaseClient, policy: str, key: Key) -> Call[bool]:
    """Removes a key's override, and returns whether it had one."""
    return self._connection.billing().remove_override(policy, key)
