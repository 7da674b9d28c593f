from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Generic, Literal, TypeAlias, TypeVar, final

from ._changes import PlanChangeResult, PlanWarning
from ._errors import Error
from ._types import Amounts, Anchor, Fallback, Floor, Instant, Key, Seconds, Settled

_T_co = TypeVar("_T_co", covariant=True)
_Request: TypeAlias = tuple[str | None, Seconds | None, bool]
_ChangeOptions: TypeAlias = tuple[Instant | None, bool, Instant | None]
_Reason: TypeAlias = Literal["limit", "floor", "block", "cost", "credits", "reserved"]
_Response: TypeAlias = tuple[int, list[tuple[str, str]], bytes]

@final
class Decision:
    """The result of a check. It is true if the request may proceed."""

    @property
    def allowed(self) -> bool:
        """Whether the request may proceed, after `delay`."""

    @property
    def limit(self) -> int | None:
        """The size of the limit with the least `remaining`, or None if no limit applies."""

    @property
    def remaining(self) -> int | None:
        """The units left under that limit."""

    @property
    def used(self) -> int:
        """The units that count under that limit. Under a window or a log, they can exceed it."""

    @property
    def reset_after(self) -> float:
        """The seconds until that limit has fully recovered."""

    @property
    def retry_after(self) -> float | None:
        """For a denial, the seconds until the same check would be allowed, or None if waiting alone does not help."""

    @property
    def reason(self) -> _Reason | None:
        """For a denial, its cause. Of several limits that deny, it describes the one with the longest wait."""

    @property
    def credits(self) -> int | None:
        """The key's balance under the first limit that has credits. It is negative under a debt."""

    @property
    def delay(self) -> float:
        """Under a leaky bucket, the seconds that an allowed request must wait. Otherwise 0."""

    @property
    def shadow_denied(self) -> bool:
        """Whether a check of one limit was allowed only because its policy is in shadow mode."""

    @property
    def degraded(self) -> bool:
        """Whether the decision is weaker than the policy promises, as in an outage."""

    @property
    def replayed(self) -> bool:
        """Whether this is the stored answer to an earlier call or attempt with the same request ID."""

    @property
    def ended(self) -> Literal["refunded", "settled", "expired"] | None:
        """For a replay whose grant no longer stands, how it ended. Each limit then has `stays_charged`."""

    @property
    def decided_by(self) -> Literal["cluster", "lease", "local", "fail_open"]:
        """The source of the decision."""

    @property
    def decided_at(self) -> float:
        """The Unix time of the decision on the cluster's clock, or 0 if the check failed open."""

    @property
    def cause(self) -> Error | None:
        """The error that kept the cluster from deciding."""

    @property
    def limits(self) -> list[LimitDecision]:
        """The result for each limit. Duplicates are merged, and disabled limits are left out."""

    def __bool__(self) -> bool: ...

@final
class LimitDecision:
    """The result for one limit of a check, as if it had been checked alone."""

    @property
    def policy(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def allowed(self) -> bool: ...
    @property
    def charged(self) -> bool: ...
    @property
    def stays_charged(self) -> int | None:
        """If the decision has `ended`, the units that remain charged under this limit."""

    @property
    def shadow(self) -> bool: ...
    @property
    def reason(self) -> _Reason | None: ...
    @property
    def credits(self) -> int | None: ...
    @property
    def limit(self) -> int | None: ...
    @property
    def remaining(self) -> int | None: ...
    @property
    def used(self) -> int: ...
    @property
    def retry_after(self) -> float | None: ...
    @property
    def reset_after(self) -> float: ...
    def __bool__(self) -> bool: ...

@final
class Adjusted:
    """A key's allowance after an adjustment."""

    @property
    def limit(self) -> int | None: ...
    @property
    def remaining(self) -> int | None: ...
    @property
    def used(self) -> int: ...
    @property
    def reset_after(self) -> float: ...
    @property
    def replayed(self) -> bool: ...
    @property
    def credits(self) -> int | None: ...

@final
class Assignment:
    """A key's membership of a plan."""

    @property
    def key(self) -> str: ...
    @property
    def plan(self) -> str: ...
    @property
    def anchor(self) -> str | None: ...
    @property
    def scheduled(self) -> ScheduledChange | None: ...

@final
class Subscription:
    """A key that has a plan, or is scheduled to get one."""

    @property
    def key(self) -> str: ...
    @property
    def plan(self) -> str | None: ...
    @property
    def anchor(self) -> str | None: ...
    @property
    def scheduled(self) -> ScheduledChange | None: ...

@final
class ScheduledChange:
    """A change that has yet to take effect. Without a `plan`, it ends the assignment."""

    @property
    def at(self) -> datetime: ...
    @property
    def plan(self) -> str | None: ...
    @property
    def anchor(self) -> str | None: ...
    @property
    def end_period(self) -> bool: ...

@final
class ResetOutcome:
    """The effect of a reset. `cleared` is the recorded total that it discarded, if there was one."""

    @property
    def had_state(self) -> bool | None: ...
    @property
    def cleared(self) -> int | None: ...

@final
class Plan:
    """A plan, with the policies that it names and the number of its keys."""

    @property
    def name(self) -> str: ...
    @property
    def policies(self) -> list[str]: ...
    @property
    def keys(self) -> int: ...
    @property
    def scheduled_keys(self) -> int: ...

@final
class Usage:
    """The usage of one key in one window. `limit` is None for an unlimited key."""

    @property
    def key(self) -> str: ...
    @property
    def plan(self) -> str | None: ...
    @property
    def start(self) -> datetime: ...
    @property
    def end(self) -> datetime: ...
    @property
    def used(self) -> int: ...
    @property
    def limit(self) -> int | None: ...
    @property
    def ended(self) -> bool: ...
    @property
    def incomplete(self) -> bool: ...
    @property
    def closing(self) -> bool: ...
    @property
    def from_credits(self) -> int | None:
        """Under a policy with credits, the part of `used` that has come from them, or is owed."""

@final
class Credited:
    """The effect of an add or a void. `units` is how far it moved the balance. A repeat has not `changed` anything."""

    @property
    def changed(self) -> bool: ...
    @property
    def units(self) -> int: ...
    @property
    def balance(self) -> int: ...

@final
class KeyCredits:
    """A key's balance, which is negative under a debt, and its lots in spending order. A listing leaves those out."""

    @property
    def key(self) -> str: ...
    @property
    def balance(self) -> int: ...
    @property
    def lots(self) -> list[CreditLot]: ...

@final
class CreditLot:
    """Units that were bought or given once. `lost` counts those that its expiry or void has taken."""

    @property
    def id(self) -> str: ...
    @property
    def units(self) -> int: ...
    @property
    def left(self) -> int: ...
    @property
    def lost(self) -> int: ...
    @property
    def expires(self) -> datetime | None: ...
    @property
    def voided_at(self) -> datetime | None: ...

@final
class Unblocked:
    """The effect of lifting a block."""

    @property
    def was_blocked(self) -> bool: ...

@final
class Poller:
    def fileno(self) -> int: ...
    def take(self) -> list[int]: ...

@final
class Call(Generic[_T_co]):
    def wait(self) -> _T_co: ...
    def poll(self, poller: Poller, token: int) -> _T_co | Poller: ...
    def cancel(self) -> None: ...

def close_all() -> Call[None] | None: ...

@final
class LimitSpec:
    def __new__(
        cls,
        policy: str,
        key: Key,
        cost: int,
        limit: int | None = None,
        window: Seconds | None = None,
        *,
        leave: Floor | None = None,
        fixed: bool = False,
    ) -> LimitSpec: ...

@final
class Failure: ...

@final
class Reservation:
    @property
    def handle(self) -> str | None: ...
    def settle(self, actual: Amounts, timeout: Seconds | None) -> Call[Settled]: ...
    def refund(self, timeout: Seconds | None) -> Call[int]: ...

@final
class Permit:
    def is_lost(self) -> bool: ...
    def is_held(self) -> bool: ...
    def release(self, timeout: Seconds | None) -> Call[int]: ...
    def release_or_detach(self) -> Call[int]: ...
    def discard(self) -> None: ...

@final
class Billing:
    def assign(self, key: Key, plan: str, anchor: Anchor | None, options: _ChangeOptions) -> Call[PlanChangeResult]: ...
    def unassign(self, key: Key, options: _ChangeOptions) -> Call[bool]: ...
    def unassign_outcome(self, key: Key, options: _ChangeOptions) -> Call[PlanChangeResult]: ...
    def unschedule(self, key: Key, as_of: Instant | None) -> Call[PlanChangeResult]: ...
    def set_override(self, policy: str, key: Key, fields: Mapping[str, object]) -> Call[PlanWarning | None]: ...
    def remove_override(self, policy: str, key: Key) -> Call[bool]: ...
    def usage(self, policy: str, key: Key) -> Call[list[Usage]]: ...
    def credits(self, policy: str, key: Key) -> Call[KeyCredits]: ...
    def list_credits(
        self, policy: str, below: int | None, page: str | None
    ) -> Call[tuple[list[KeyCredits], str | None, int]]: ...
    def plans(self) -> Call[list[Plan]]: ...
    def members(self, plan: str | None, page: str | None) -> Call[tuple[list[Assignment], str | None, int]]: ...
    def subscriptions(self, plan: str | None, page: str | None) -> Call[tuple[list[Subscription], str | None, int]]: ...
    def list_usage(
        self, policy: str, ended: bool, over_percent: float | None, plan: str | None, page: str | None
    ) -> Call[tuple[list[Usage], str | None, int]]: ...

@final
class Connection:
    def __new__(cls, settings: Mapping[str, object]) -> Connection: ...
    def check(
        self,
        limits: Sequence[LimitSpec],
        max_delay: Seconds | None = None,
        request: _Request | None = None,
        timeout: Seconds | None = None,
        on_unavailable: Fallback | None = None,
    ) -> Call[Decision]: ...
    def peek(self, limit: LimitSpec, timeout: Seconds | None, on_unavailable: Fallback | None) -> Call[Decision]: ...
    def acquire(
        self,
        limits: Sequence[LimitSpec],
        wait: Seconds | None,
        waits_for_settlements: bool,
        request: _Request,
        on_unavailable: Fallback | None,
    ) -> Call[Decision]: ...
    def reserve(
        self,
        limits: Sequence[LimitSpec],
        ttl: Seconds | None,
        wait: Seconds | None,
        with_handle: bool,
        request: _Request,
        timeout: Seconds | None,
        on_unavailable: Fallback | None,
    ) -> Call[tuple[Decision, Reservation]]: ...
    def permit(
        self,
        limits: Sequence[LimitSpec],
        wait: Seconds | None,
        timeout: Seconds | None,
        on_unavailable: Fallback | None,
    ) -> Call[tuple[Decision, Permit]]: ...
    def admit(self, limits: Sequence[LimitSpec], request_id: str | None) -> Call[tuple[Decision, Permit]]: ...
    def settle(self, handle: str, actual: Amounts, timeout: Seconds | None) -> Call[Settled]: ...
    def refund(self, charged: Decision | str, timeout: Seconds | None) -> Call[int]: ...
    def adjust(
        self,
        policy: str,
        key: Key,
        units: int,
        window: Seconds | None,
        request: _Request | None = None,
        timeout: Seconds | None = None,
        fails_fast: bool = False,
    ) -> Call[Adjusted]: ...
    def block(self, policy: str, key: Key, length: Seconds, timeout: Seconds | None) -> Call[float]: ...
    def reset(self, policy: str, key: Key, timeout: Seconds | None) -> Call[bool | None]: ...
    def reset_outcome(self, policy: str, key: Key, timeout: Seconds | None) -> Call[ResetOutcome]: ...
    def add_credits(self, policy: str, key: Key, units: int, id: Key, expires: Instant | None) -> Call[Credited]: ...
    def void_credits(self, policy: str, key: Key, id: Key) -> Call[Credited]: ...
    def unblock(self, policy: str, key: Key) -> Call[Unblocked]: ...
    def billing(self) -> Billing: ...
    def close(self) -> Call[None] | None: ...

@final
class FakeCluster:
    def __new__(cls, policies: str) -> FakeCluster: ...
    def apply(self, policies: str) -> None: ...
    def advance(self, time: Seconds) -> None: ...
    def set_unavailable(self, unavailable: bool) -> None: ...
    def deny(self, policy: str, retry_after: Seconds | None) -> None: ...
    def decide(self, policy: str) -> None: ...
    def granted(self, policy: str, key: Key) -> int: ...
    def remaining(self, policy: str, key: Key) -> int | None: ...

@final
class Responder:
    def __new__(cls, connection: Connection, dialects: Sequence[str]) -> Responder: ...
    def headers(self, decision: Decision, status: int, present: list[tuple[str, str]]) -> list[tuple[str, str]]: ...
    def denied(self, decision: Decision) -> _Response: ...
    def failed(self, policies: Sequence[str], failure: Failure) -> _Response: ...
    def missing_key(self, policy: str) -> _Response: ...

@final
class ClientIp:
    def __new__(cls, trusted_proxies: Sequence[str]) -> ClientIp: ...
    def key(self, peer: str, forwarded_for: Sequence[str]) -> str | None: ...
