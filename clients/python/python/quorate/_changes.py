"""The results of changes to plans and overrides.

Each is also a `dict` of plain values, so that a task or a view can return it to a framework that writes JSON.
"""

from typing import Any

from ._native import Assignment, ScheduledChange


class _Result(dict[str, Any]):
    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in vars(self).items())})"

    def __hash__(self) -> int:  # type: ignore[override]  # Programs keep results in sets, and never change them.
        return hash(repr(self))


class PlanWarning(_Result):
    """An effect of a change that its author may not expect."""

    code: str
    policy: str | None
    message: str


class PlanChangeResult(_Result):
    """The effect of a change. It is `ignored` if its `as_of` is older than that of the key's last one."""

    previous: Assignment | None
    scheduled: ScheduledChange | None
    ignored: bool
    warnings: list[PlanWarning]


def _plain_change(change: ScheduledChange | None) -> dict[str, Any] | None:
    if change is None:
        return None
    return {"at": change.at.isoformat(), "plan": change.plan, "anchor": change.anchor, "end_period": change.end_period}


def _plain_assignment(one: Assignment | None) -> dict[str, Any] | None:
    if one is None:
        return None
    return {"key": one.key, "plan": one.plan, "anchor": one.anchor, "scheduled": _plain_change(one.scheduled)}


def warning(code: str, policy: str | None, message: str) -> PlanWarning:
    """Builds a warning for the native module."""
    built = PlanWarning(code=code, policy=policy, message=message)
    vars(built).update(built)
    return built


def result(
    previous: Assignment | None, scheduled: ScheduledChange | None, ignored: bool, warnings: list[PlanWarning]
) -> PlanChangeResult:
    """Builds a result for the native module."""
    built = PlanChangeResult(
        previous=_plain_assignment(previous), scheduled=_plain_change(scheduled), ignored=ignored, warnings=warnings
    )
    vars(built).update(built, previous=previous, scheduled=scheduled)
    return built
