"""Decides when a call that ended without waiting must let other tasks or greenlets run.

An open circuit breaker, a fallback and a cached denial answer at once. A loop that repeats such a call would otherwise
keep its event loop to itself.
"""

import itertools

from ._native import Decision

# A turn of the event loop costs more than a cached denial, so these share one.
_DECISIONS_PER_TURN = 16

_decisions = itertools.count()


def should_yield(result: object) -> bool:
    """Returns whether to yield before returning `result`. The cluster's grants never do, so none is lost to a cancel."""
    decision = result[0] if isinstance(result, tuple) else result
    if not isinstance(decision, Decision) or (decision.allowed and not decision.degraded):
        return False
    return next(_decisions) % _DECISIONS_PER_TURN == 0
