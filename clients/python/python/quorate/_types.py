"""The types of arguments, and of the results that are not native."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias
from uuid import UUID

from ._native import LimitSpec

if TYPE_CHECKING:
    from typing_extensions import Self

Key: TypeAlias = str | int | UUID
Seconds: TypeAlias = float | timedelta
# A string is in RFC 3339, and a number is in Unix seconds.
Instant: TypeAlias = datetime | str | float
Anchor: TypeAlias = date | str | float
Fallback: TypeAlias = Literal["fail_open", "local", "fail_closed"]
# Units, or a percentage of the key's limit such as "30%".
Floor: TypeAlias = int | str
# The actual cost of a reservation: one number, numbers by the names of policies, or one for each limit.
Amounts: TypeAlias = int | Mapping[str, int] | Sequence[int]


class _LimitTuple(NamedTuple):
    policy: str
    key: Key
    cost: int = 1
    limit: int | None = None
    window: Seconds | None = None


class Limit(_LimitTuple):
    """One limit of a call on several. It is a tuple of its five positional arguments.

    `limit` needs a policy with `caller_limit = true`, and `window` one with `caller_window = true`. `leave` is a floor:
    the cost is granted only if that much more would be. A reservation charges a `fixed` limit as a check does, and its
    settlement needs no amount for it.
    """

    leave: Floor | None = None
    fixed: bool = False

    def __new__(
        cls,
        policy: str,
        key: Key,
        cost: int = 1,
        limit: int | None = None,
        window: Seconds | None = None,
        *,
        leave: Floor | None = None,
        fixed: bool = False,
    ) -> "Self":
        self = tuple.__new__(cls, (policy, key, cost, limit, window))
        if leave is not None or fixed:
            vars(self).update(leave=leave, fixed=fixed)
        return self

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"a Limit cannot be changed; use _replace({name}=...)")

    def _replace(self, /, **changes: Any) -> "Self":
        options = {name: changes.pop(name, getattr(self, name)) for name in ("leave", "fixed")}
        return type(self)(*super()._replace(**changes), **options)

    __replace__ = _replace

    def __eq__(self, other: object) -> bool:
        options = getattr(other, "leave", None), getattr(other, "fixed", False)
        return super().__eq__(other) if (self.leave, self.fixed) == options else False

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = tuple.__hash__

    def __repr__(self) -> str:
        return super().__repr__()[:-1] + "".join(f", {name}={value!r}" for name, value in vars(self).items()) + ")"


def listed(names: Iterable[str]) -> list[str]:
    """Reads one name or several."""
    return [names] if isinstance(names, str) else list(names)


def spec_of(one: Limit) -> LimitSpec:
    """Reads a `Limit`, or any sequence of its positional arguments."""
    one = one if isinstance(one, Limit) else Limit(*one)
    if one.leave is None and not one.fixed:
        return LimitSpec(*one)
    return LimitSpec(*one, leave=one.leave, fixed=bool(one.fixed))


@dataclass(frozen=True)
class NextPlan:
    """The next change of a subscription: to `plan`, or to none. If `at` has passed, this is the present state.

    Give the billing system's instant, because "period-end" moves if the sync is repeated in a later period.
    """

    plan: str | None
    at: Instant
    anchor: Anchor | None = None


@dataclass(frozen=True)
class PlanState:
    """A key's whole subscription. With the `plan` None, the key has no plan. Without an `anchor`, it keeps its own."""

    plan: str | None
    anchor: Anchor | None = None
    next: NextPlan | None = None


class Settled(int):
    """The result of a settlement: the number of limits that changed, with the state of the key afterwards.

    The attributes describe the limit that has the least remaining and is not fixed. They are None if there is none, or
    if its state could not be read. `reset_after` is then 0.
    """

    limit: int | None
    remaining: int | None
    used: int | None
    reset_after: float

    def __new__(
        cls,
        changed: int,
        limit: int | None = None,
        remaining: int | None = None,
        used: int | None = None,
        reset_after: float = 0,
    ) -> "Self":
        self = super().__new__(cls, changed)
        self.limit, self.remaining, self.used, self.reset_after = limit, remaining, used, reset_after
        return self


def is_duration(value: object) -> bool:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    return isinstance(seconds, int | float) and 0 <= seconds < math.inf
