"""The operations of both clients. Each returns a native call, which a client waits for or awaits."""

from collections.abc import Iterable

from . import _native
from ._base import BaseClient
from ._changes import PlanChangeResult, PlanWarning
from ._native import (
    Adjusted,
    Call,
    Credited,
    Decision,
    Erasure,
    Explanation,
    KeyCredits,
    LimitSpec,
    Override,
    Plan,
    ResetOutcome,
    Unblocked,
    Usage,
)
from ._types import Amounts, Anchor, Fallback, Floor, Instant, Key, Limit, Seconds, Settled, spec_of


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
        on_unavailable: Replaces the policy's outcome for an outage.
    """
    specs = (LimitSpec(policy, key, cost, limit, window, leave=leave),)
    return self._connection.check(specs, max_delay, (request_id, request_ttl, retry), timeout, on_unavailable)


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
    specs = [spec_of(one) for one in limits]
    return self._connection.check(specs, max_delay, (request_id, request_ttl, retry), timeout, on_unavailable)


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
    return self._connection.peek(LimitSpec(policy, key, cost, limit, window, leave=leave), timeout, on_unavailable)


def acquire(
    self: BaseClient,
    policy: str,
    key: Key,
    cost: int = 1,
    *,
    wait: Seconds = 10,
    wait_for_settlements: bool = False,
    limit: int | None = None,
    window: Seconds | None = None,
    leave: Floor | None = None,
    request_id: str | None = None,
    request_ttl: Seconds | None = None,
    retry: bool = False,
    on_unavailable: Fallback | None = None,
) -> Call[Decision]:
    """Waits up to `wait` until the limit allows the request. Returns a denial as soon as that is known to be too short.

    Calls of this process that wait for the same limits and floors are served in order. If the call is interrupted or
    canceled, its charge is refunded.

    With `wait_for_settlements`, it keeps waiting under a window that ends too late, since another caller's settlement
    or refund may free units.
    """
    specs = (LimitSpec(policy, key, cost, limit, window, leave=leave),)
    request = (request_id, request_ttl, retry)
    return self._connection.acquire(specs, wait, bool(wait_for_settlements), request, on_unavailable)


def acquire_all(
    self: BaseClient,
    limits: Iterable[Limit],
    *,
    wait: Seconds = 10,
    wait_for_settlements: bool = False,
    request_id: str | None = None,
    request_ttl: Seconds | None = None,
    retry: bool = False,
    on_unavailable: Fallback | None = None,
) -> Call[Decision]:
    """Like `acquire`, for several limits that are charged together or not at all."""
    specs = [spec_of(one) for one in limits]
    request = (request_id, request_ttl, retry)
    return self._connection.acquire(specs, wait, bool(wait_for_settlements), request, on_unavailable)


def reserve(
    self: BaseClient,
    policy: str,
    key: Key,
    cost: int = 1,
    *,
    ttl: Seconds = 60,
    wait: Seconds | None = None,
    with_handle: bool = False,
    limit: int | None = None,
    window: Seconds | None = None,
    leave: Floor | None = None,
    request_id: str | None = None,
    request_ttl: Seconds | None = None,
    retry: bool = False,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[tuple[Decision, _native.Reservation]]:
    """Charges an estimate that can be corrected once, within `ttl`. A `with` block raises `RateLimited` if denied.

    With `wait`, it waits up to that long as `acquire` does, and `timeout` has no effect. With `with_handle` or a
    `request_id`, the reservation has a `handle`, by which any process can settle it.
    """
    return reserve_all(
        self,
        [Limit(policy, key, cost, limit, window, leave=leave)],
        ttl=ttl,
        wait=wait,
        with_handle=with_handle,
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
    with_handle: bool = False,
    request_id: str | None = None,
    request_ttl: Seconds | None = None,
    retry: bool = False,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[tuple[Decision, _native.Reservation]]:
    """Like `reserve`, for several limits that are charged together or not at all."""
    specs = [spec_of(one) for one in limits]
    request = (request_id, request_ttl, retry)
    return self._connection.reserve(specs, ttl, wait, bool(with_handle), request, timeout, on_unavailable)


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
    return self._connection.permit((LimitSpec(policy, key, cost, leave=leave),), wait, timeout, on_unavailable)


def permit_all(
    self: BaseClient,
    limits: Iterable[Limit],
    *,
    wait: Seconds | None = None,
    timeout: Seconds | None = None,
    on_unavailable: Fallback | None = None,
) -> Call[tuple[Decision, _native.Permit]]:
    """Like `check_all`, but holds the concurrency limits among `limits` as one permit. The others stay charged."""
    return self._connection.permit([spec_of(one) for one in limits], wait, timeout, on_unavailable)


def settle(self: BaseClient, handle: str, actual: Amounts, *, timeout: Seconds | None = None) -> Call[Settled]:
    """Like `Reservation.settle`, by the reservation's `handle`. Repeating it with the same amounts is safe."""
    return self._connection.settle(handle, actual, timeout)


def refund(self: BaseClient, decision: Decision | str, *, timeout: Seconds | None = None) -> Call[int]:
    """Undoes the charge of a check, or that of a handle. Returns the number of limits that changed.

    A second refund gives nothing more back. A refund that has started completes, even if its caller is canceled.
    """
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
    return self._connection.adjust(policy, key, units, window, (request_id, request_ttl, retry), timeout)


def block(self: BaseClient, policy: str, key: Key, duration: Seconds, *, timeout: Seconds | None = None) -> Call[float]:
    """Denies the key's calls for `duration`, in all processes. Returns the seconds until its block ends.

    It never shortens a block. More than an hour needs the operator role.
    """
    return self._connection.block(policy, key, duration, timeout)


def unblock(self: BaseClient, policy: str, key: Key) -> Call[Unblocked]:
    """Lifts a key's block, and keeps its usage. It needs the right to reset."""
    return self._connection.unblock(policy, key)


def reset(
    self: BaseClient, policy: str, key: Key, *, force: bool = False, timeout: Seconds | None = None
) -> Call[bool | None]:
    """Clears a key's usage and lifts its block, and returns whether it had any. It needs the right to reset.

    Args:
        force: Whether to take recorded usage off the invoice. Otherwise a key with any raises `NeedsForceError`.
    """
    return self._connection.reset(policy, key, timeout, force)


def reset_outcome(
    self: BaseClient, policy: str, key: Key, *, force: bool = False, timeout: Seconds | None = None
) -> Call[ResetOutcome]:
    """Like `reset`, and also returns the recorded total that was cleared."""
    return self._connection.reset_outcome(policy, key, timeout, force)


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
        anchor: The subscription's original billing anchor, not the start of its current period. It is in each policy's
            time zone unless it has an offset. Without one, the key loses the anchor that it had.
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


def plan_revision(self: BaseClient, key: Key) -> Call[str]:
    """Returns a key's revision for `sync_plan`. It is valid for an hour, or until the next sync or change."""
    return self._connection.billing().revision(key)


def plans(self: BaseClient) -> Call[list[Plan]]:
    """Returns the plans, in the order of their names."""
    return self._connection.billing().plans()


def usage(self: BaseClient, policy: str, key: Key) -> Call[list[Usage]]:
    """Returns a key's ended and closing windows, oldest first, then its running one. The policy must record usage."""
    return self._connection.billing().usage(policy, key)


def add_credits(
    self: BaseClient, policy: str, key: Key, units: int, *, id: Key, expires: Instant | None = None
) -> Call[Credited]:
    """Adds a lot of credits, which the key spends beyond its limit. This client can spend them at once.

    Args:
        policy: The name of a policy with `credits = true`.
        key: The customer's key.
        units: The size of the lot, from 1 to 10^12.
        id: The lot's ID, such as that of its payment. A repeat changes nothing, and is invalid with other units.
        expires: An instant, or "period-end". By default the lot does not expire.
    """
    return self._connection.add_credits(policy, key, units, id, expires)


def void_credits(self: BaseClient, policy: str, key: Key, *, id: Key, units: int | None = None) -> Call[Credited]:
    """Ends a lot, so that what it has left is lost. If it has not been added yet, the void applies when it is.

    With `units`, it takes back only that many, in all: the largest number received counts.
    """
    return self._connection.void_credits(policy, key, id, units)


def credits(self: BaseClient, policy: str, key: Key) -> Call[KeyCredits]:
    """Returns a key's balance and lots."""
    return self._connection.billing().credits(policy, key)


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
    return self._connection.set_override(policy, key, fields)


def remove_override(self: BaseClient, policy: str, key: Key) -> Call[bool]:
    """Removes a key's override, and returns whether it had one."""
    return self._connection.remove_override(policy, key)


def overrides(self: BaseClient, policy: str | None = None) -> Call[list[Override]]:
    """Returns the overrides in force, of all policies or of one, sorted by policy and key."""
    return self._connection.billing().overrides(policy)


def explain(self: BaseClient, key: Key, policy: str | None = None) -> Call[Explanation]:
    """Reports a key under `policy`, or under each policy for which it has any state. It charges nothing."""
    return self._connection.billing().explain(key, policy)


def erase(self: BaseClient, key: Key, *, force: bool = False, dry_run: bool = False) -> Call[Erasure]:
    """Removes all that the cluster holds under a key's text, and reports it. It is safe to repeat.

    Args:
        key: The customer's key.
        force: Whether to discard recorded totals and a balance. Otherwise a key with any raises `NeedsForceError`.
        dry_run: Whether to only report what `force` would remove.
    """
    if dry_run:
        return self._connection.billing().erase_preview(key)
    return self._connection.erase(key, force)
