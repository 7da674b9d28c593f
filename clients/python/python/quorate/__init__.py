"""The client for Quorate, a replicated rate limiter.

    limiter = quorate.Client("a:7600,b:7600,c:7600")
    if limiter.check("per-user", user).allowed:
        ...

A denial is a `Decision` that is not `allowed`. An `Error` means that there is no decision. Times are in seconds.

The integrations are in `quorate.asgi`, `quorate.wsgi`, `quorate.fastapi`, `quorate.flask`, `quorate.django`,
`quorate.django_lockout`, `quorate.drf` and `quorate.limits`, and the fake cluster is in `quorate.testing`.
"""

from ._changes import PlanChangeResult, PlanWarning
from ._clients import AsyncClient, Client
from ._copies import pickle_as_copies as _pickle_as_copies
from ._errors import (
    ClosedError,
    CostAboveMaxError,
    Error,
    ForbiddenError,
    FullError,
    InvalidError,
    NeedsForceError,
    NotFoundError,
    RateLimited,
    StaleRevisionError,
    UnavailableError,
    UnknownPolicyError,
    UnsupportedError,
)
from ._grants import AsyncPermit, AsyncReservation, Permit, Reservation
from ._listings import AsyncListing, Listing
from ._lockout import AsyncLockout, Lockout
from ._native import (
    Adjusted,
    Assignment,
    Credited,
    CreditLot,
    Decision,
    ErasedPolicy,
    Erasure,
    Explanation,
    KeyCredits,
    KeyReport,
    LimitDecision,
    Override,
    Plan,
    RecentDenial,
    ResetOutcome,
    ScheduledChange,
    Subscription,
    Unblocked,
    Usage,
)
from ._orders import Order
from ._outcomes import Outcome
from ._retry_after import parse_retry_after
from ._types import Fallback, Limit, NextPlan, PlanState, Settled

__all__ = [
    "Adjusted",
    "Assignment",
    "AsyncClient",
    "AsyncListing",
    "AsyncLockout",
    "AsyncPermit",
    "AsyncReservation",
    "Client",
    "ClosedError",
    "CostAboveMaxError",
    "CreditLot",
    "Credited",
    "Decision",
    "ErasedPolicy",
    "Erasure",
    "Error",
    "Explanation",
    "Fallback",
    "ForbiddenError",
    "FullError",
    "InvalidError",
    "KeyCredits",
    "KeyReport",
    "Limit",
    "LimitDecision",
    "Listing",
    "Lockout",
    "NeedsForceError",
    "NextPlan",
    "NotFoundError",
    "Order",
    "Outcome",
    "Override",
    "Permit",
    "Plan",
    "PlanChangeResult",
    "PlanState",
    "PlanWarning",
    "RateLimited",
    "RecentDenial",
    "Reservation",
    "ResetOutcome",
    "ScheduledChange",
    "Settled",
    "StaleRevisionError",
    "Subscription",
    "UnavailableError",
    "Unblocked",
    "UnknownPolicyError",
    "UnsupportedError",
    "Usage",
    "parse_retry_after",
]

_pickle_as_copies(Adjusted, Decision, LimitDecision, ResetOutcome)
_pickle_as_copies(Assignment, Plan, ScheduledChange, Subscription, Usage)
_pickle_as_copies(Credited, CreditLot, KeyCredits, Unblocked)
_pickle_as_copies(ErasedPolicy, Erasure, Explanation, KeyReport, Override, RecentDenial)
