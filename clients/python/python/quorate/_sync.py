"""Syncs a subscription: gets the key's revision, reads the state, and sets it unless the revision is out of date."""

import asyncio
import inspect
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from ._base import BaseClient
from ._calls import plan_revision
from ._changes import PlanChangeResult
from ._errors import Error, InvalidError, StaleRevisionError
from ._native import Call
from ._run import finish, wait
from ._types import Key, NextPlan, PlanState

_MAX_ATTEMPTS = 20
_MIN_BACKOFF_SECONDS = 0.01
_MAX_BACKOFF_SECONDS = 1.0


def _start(client: BaseClient, key: Key, state: object, revision: str | None) -> Call[PlanChangeResult]:
    if inspect.iscoroutine(state):
        state.close()
        raise InvalidError("the state is a coroutine; pass the async function itself, to an AsyncClient")
    if not isinstance(state, PlanState):
        raise InvalidError(f"the state must be a PlanState, not {type(state).__name__}; PlanState(None) has no plan")
    if not isinstance(state.next, NextPlan | None):
        raise InvalidError(f"next must be a NextPlan or None, not {type(state.next).__name__}")
    for name, text in [("plan", state.plan), ("next.plan", state.next and state.next.plan), ("revision", revision)]:
        if text == "" or not isinstance(text, str | None):
            raise InvalidError(f"{name} must be None or a str that is not empty, not {text!r}")
    return client._connection.sync_plan(key, state, revision)


class _Attempts:
    """The failed attempts of one loop."""

    def __init__(self, revision: str | None) -> None:
        if revision is not None:
            raise InvalidError("with a function, sync_plan gets the revision itself; leave revision out")
        self._failures = 0
        # A sync whose answer was lost makes the revision of its own resend stale.
        self._may_have_applied = False

    @contextmanager
    def tracked(self) -> Iterator[None]:
        """Makes an error's `may_have_charged` cover the earlier attempts."""
        try:
            yield
        except Error as error:
            self._may_have_applied |= error.may_have_charged
            error.may_have_charged = self._may_have_applied
            raise

    def backoff(self, error: StaleRevisionError) -> float:
        """Returns the seconds until the next attempt, or raises `error` after the last."""
        self._failures += 1
        if self._failures == _MAX_ATTEMPTS:
            raise error
        longest = min(_MIN_BACKOFF_SECONDS * 2**self._failures, _MAX_BACKOFF_SECONDS)
        return random.SystemRandom().uniform(_MIN_BACKOFF_SECONDS, longest)


def sync_plan(
    self: BaseClient, key: Key, state: PlanState | Callable[[], PlanState], *, revision: str | None = None
) -> PlanChangeResult:
    """Replaces a key's plan and its scheduled change together.

    Args:
        key: The customer's key.
        state: The subscription, or a function that reads it from the billing system. If the key's plan is changed
            meanwhile, the function is called again, up to 20 times in all. Its exceptions pass through.
        revision: For a `PlanState`, what `plan_revision` returned before the state was read. If it is out of date,
            the call raises `StaleRevisionError`. Without it, a `PlanState` always applies.
    """
    if not callable(state):
        return wait(_start(self, key, state, revision))
    attempts = _Attempts(revision)
    while True:
        with attempts.tracked():
            revision = wait(plan_revision(self, key))
        current = state()
        try:
            with attempts.tracked():
                return wait(_start(self, key, current, revision))
        except StaleRevisionError as error:
            time.sleep(attempts.backoff(error))


async def async_sync_plan(
    self: BaseClient,
    key: Key,
    state: PlanState | Callable[[], PlanState | Awaitable[PlanState]],
    *,
    revision: str | None = None,
) -> PlanChangeResult:
    """Like `Client.sync_plan`. The function may be async."""
    if not callable(state):
        return await finish(_start(self, key, state, revision))
    attempts = _Attempts(revision)
    while True:
        with attempts.tracked():
            revision = await finish(plan_revision(self, key))
        current = state()
        if inspect.isawaitable(current):
            current = await current
        try:
            with attempts.tracked():
                return await finish(_start(self, key, current, revision))
        except StaleRevisionError as error:
            await asyncio.sleep(attempts.backoff(error))
