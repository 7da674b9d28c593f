"""Reports the outcomes of a client's checks: fallbacks to the log, and everything to the application's hook."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from ._errors import Error
from ._log import SETUP_INTERVAL_SECONDS, Warnings
from ._native import Decision


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The argument of `on_decision`: a call's `decision`, or else the `error` that it raises.

    `policies` names all limits of the call. A limit that has failed open is missing from `decision.limits`.
    """

    policies: tuple[str, ...]
    decision: Decision | None = None
    error: Error | None = None


Hook: TypeAlias = Callable[[Outcome], object]


class Observer:
    """The native module calls this with each degraded decision, and with every result if there is a hook."""

    def __init__(self) -> None:
        self.hook: Hook | None = None
        self._warn = Warnings(SETUP_INTERVAL_SECONDS).warn

    def __call__(self, policies: list[str], result: Decision | tuple[Decision, object] | Error) -> None:
        result = result[0] if isinstance(result, tuple) else result
        if not isinstance(result, Decision):
            outcome = Outcome(policies=tuple(policies), error=result)
        else:
            outcome = Outcome(policies=tuple(policies), decision=result)
            if result.degraded:
                cause = result.cause or "the cluster gave no permit in time"
                names = " and ".join(policies)
                self._warn("the policy %s is decided by its fallback: %s", names, cause, subject=names)
        if (hook := self.hook) is None:
            return
        try:
            hook(outcome)
        except Exception:  # noqa: BLE001 (a hook must not fail a request)
            self._warn("the function `on_decision` has failed", exc_info=True)
