"""Starts a call ahead of the step that waits for it, so that two reads share one round trip."""

import functools
import os
from typing import TypeVar, cast

from ._native import Call, Poller
from ._run import Steps

T = TypeVar("T")

_poller = functools.cache(lambda: Poller())
os.register_at_fork(after_in_child=_poller.cache_clear)


def started(call: Call[T]) -> Steps[T]:
    """Sends `call` now, and returns the steps that wait for it. Dropping them cancels it."""
    poller = _poller()
    # Nobody waits on this poller, because a later poll replaces its wake-up.
    poller.take()
    result = call.poll(poller, 0)

    def finish() -> Steps[T]:
        return cast("T", (yield call) if result is poller else result)

    return finish()
