"""Finds limits that were left out because authentication ran after the check.

An anonymous visitor looks the same at the time of the check. So for a sample of requests, the functions that may have
left out a limit are called again after the application has run.
"""

import math
import re
import time
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from functools import partial
from typing import Any, TypeAlias

from ._log import SETUP_INTERVAL_SECONDS, Warnings
from ._run import Steps
from ._types import Limit

# The ASGI scope or the WSGI environment of a request.
Context: TypeAlias = MutableMapping[str, Any]
# Calls a request's functions again.
Repeat: TypeAlias = Callable[[], Steps[Iterable[Limit]]]

# The name under which the context of a sampled request has its reviews.
REVIEWS = "quorate.reviews"

_SAMPLE_BURST = 20
_SAMPLE_INTERVAL_SECONDS = 1.0
# Comparing a context with its earlier state calls no function of the application, so it may happen more often.
_COMPARISON_INTERVAL_SECONDS = 0.1
# The entries that routers and Quorate add to a context. They name no user.
_BOOKKEEPING = re.compile(
    r"(quorate|starlette|werkzeug|fastapi|route|endpoint|path_params|.*root_path|headers$|state$)"
)


def _contents(context: Mapping[str, Any]) -> dict[object, int]:
    state = context.get("state")
    entries = [*context.items(), *(state.items() if isinstance(state, dict) else ())]
    return {name: id(value) for name, value in entries if not _BOOKKEEPING.match(str(name))}


class LateKeys:
    def __init__(self, needs_change: bool) -> None:
        """With `needs_change`, functions are called again only if the application has added to the context."""
        self._needs_change = needs_change
        self._interval = _COMPARISON_INTERVAL_SECONDS if needs_change else _SAMPLE_INTERVAL_SECONDS
        self._sample_at = -math.inf
        self._warn = Warnings(SETUP_INTERVAL_SECONDS).warn

    def takes_sample(self) -> bool:
        now = time.monotonic()
        if now < self._sample_at:
            return False
        self._sample_at = max(self._sample_at, now - (_SAMPLE_BURST - 1) * self._interval) + self._interval
        return True

    def watch(self, context: Context, checked: Iterable[Limit], repeat: Repeat) -> None:
        """Makes `review` warn if `repeat` returns a policy that is not among those `checked`."""
        before = _contents(context) if self._needs_change else None
        context.setdefault(REVIEWS, []).append(partial(self._review, before, checked, repeat))

    def _review(
        self, before: dict[object, int] | None, checked: Iterable[Limit], repeat: Repeat, context: Context, view: str
    ) -> Steps[None]:
        if before is not None and _contents(context).items() <= before.items():
            return
        try:
            late = {one.policy for one in (yield from repeat())} - {one.policy for one in checked}
        except Exception:  # noqa: BLE001 (the function need not work once the request has ended)
            return
        if late:
            self._warn(
                "the policy %s was not applied to a request for %s that had its key only after the check; check after "
                "authentication, with quorate.fastapi.RateLimit, quorate.flask.RateLimit, or quorate.drf.throttle in "
                "the view's throttle_classes",
                " and ".join(sorted(map(str, late))),
                view,
                subject=view,
            )


def _name(handler: object) -> str:
    handler = getattr(handler, "view_class", None) or getattr(handler, "cls", handler)
    name = getattr(handler, "__name__", None)
    return "a route" if name is None else f"{handler.__module__}.{name}"


def review(context: Context, handler: object = None) -> Steps[None]:
    """Runs the reviews of a request that the application has handled. `handler` is the route's, if known."""
    for one in context.pop(REVIEWS, ()):
        yield from one(context, _name(handler))
