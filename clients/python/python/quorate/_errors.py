"""The exceptions."""

from ._native import Decision, Failure


class Error(Exception):
    """A call has no result.

    `kind` is a stable name such as "no_leader". If `may_have_charged` is false, the call changed nothing.
    """

    def __init__(self, message: str, kind: str = "invalid", may_have_charged: bool = False) -> None:
        super().__init__(message)
        self.kind = kind
        self.may_have_charged = may_have_charged
        self._failure: Failure | None = None

    def __reduce__(self) -> tuple[type["Error"], tuple[str, str, bool]]:
        return type(self), (str(self), self.kind, self.may_have_charged)


class InvalidError(Error, ValueError):
    """An argument or setting is invalid, or does not suit the policy."""


class Refusal(InvalidError):
    """A request cannot be checked, and gets `status`. The message is for the log, and `detail` for the caller."""

    def __init__(self, status: int, message: str, *, detail: str = "the request cannot be checked") -> None:
        super().__init__(message)
        self.status, self.detail = status, detail


class CostAboveMaxError(Error):
    """The cost exceeds the policy's `max_cost`, so the request can never be allowed."""


class NotFoundError(Error):
    """The call names a plan or policy that does not exist."""


class UnknownPolicyError(NotFoundError):
    """The cluster has no policy with this name."""


class ForbiddenError(Error):
    """The credentials are refused, or do not permit the call. This is no outage, so no fallback applies."""


class UnavailableError(Error):
    """The cluster gave no answer in time, and the call fails closed. Answer 503, not 429."""


class FullError(Error):
    """The shard has no memory left for the policy or the caller."""


class UnsupportedError(Error):
    """The cluster or this runtime does not support the call."""


class StaleRevisionError(Error):
    """The revision of a sync is out of date. Get a new one, read the subscription again, and repeat the sync."""


class NeedsForceError(Error):
    """The key has recorded totals or a balance, so it was not erased or reset."""


class ClosedError(Error):
    """The client was closed."""


class RateLimited(Exception):
    """A `with` block was not entered, because its reservation or permit was denied."""

    def __init__(self, decision: Decision) -> None:
        policies = " and ".join(one.policy for one in decision.limits if not one.allowed and not one.shadow)
        wait = decision.retry_after
        advice = "waiting does not help" if wait is None else f"try again in {wait:.3f} s"
        if wait is None and decision.reason == "credits":
            advice = "add credits"
        super().__init__(f"the limit {policies} denied the request; {advice}")
        self.decision = decision

    def __reduce__(self) -> tuple[type["RateLimited"], tuple[Decision]]:
        return type(self), (self.decision,)


_CLASSES: dict[str, type[Error]] = {
    "invalid": InvalidError,
    "key_reused": InvalidError,
    "invalid_handle": InvalidError,
    "handle_spent": InvalidError,
    "handle_expired": InvalidError,
    "cost_above_max": CostAboveMaxError,
    "not_found": NotFoundError,
    "unknown_policy": UnknownPolicyError,
    "forbidden": ForbiddenError,
    "unauthenticated": ForbiddenError,
    "table_full": FullError,
    "idempotency_full": FullError,
    "unsupported": UnsupportedError,
    "stale_revision": StaleRevisionError,
    "needs_force": NeedsForceError,
    "closed": ClosedError,
}


def from_native(message: str, kind: str, may_have_charged: bool, is_outage: bool, failure: Failure | None) -> Error:
    """Returns the exception for an error of the native module."""
    error = (UnavailableError if is_outage else _CLASSES.get(kind, Error))(message, kind, may_have_charged)
    error._failure = failure
    return error
