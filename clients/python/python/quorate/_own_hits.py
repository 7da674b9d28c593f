"""Keeps the count that a request's hit returned, so that its headers need no further call.

`limits` tells a storage only the key, so a read for headers looks like any other read. A thread or a context does not
identify a request either: a view may read the same key, and SlowAPI writes a denial's headers on another thread. But
Flask-Limiter and SlowAPI build one list of identifiers for each limit of each request, and use that object for both the
hit and the headers. This module finds it in the calling frame.

Invariant: a count is returned only for the list that it was stored with. Any caller that is not recognized, such as a
library whose internals have changed, reads from the cluster.
"""

import contextlib
import functools
import sys
import time
from collections import OrderedDict
from typing import NamedTuple

from ._counters import Count

# A request that outlasts this many later hits reads its headers from the cluster.
MAX_HITS = 1024


class Caller(NamedTuple):
    """The request on whose behalf a library calls the storage, and the purpose."""

    identifiers: object = None
    reads_headers: bool = False
    # Whether the hit records work that is already done, as under `deduct_when`.
    is_deduction: bool = False


@functools.lru_cache(maxsize=256)
def _package(module: str | None) -> str:
    return str(module).partition(".")[0]


def find_caller() -> Caller:
    """Describes the code that has called a storage's method through `limits`. Only that method may call this."""
    frame = sys._getframe(1).f_back
    while frame is not None and (package := _package(frame.f_globals.get("__name__"))) == "limits":
        frame = frame.f_back
    if frame is None or package not in ("flask_limiter", "slowapi"):
        return Caller()
    match frame.f_code.co_name:
        case "__evaluate_limits":
            return Caller(frame.f_locals.get("args"))
        case "__check_conditional_deductions":
            return Caller(frame.f_locals.get("args"), is_deduction=True)
        case "window":
            return Caller(getattr(frame.f_locals.get("self"), "request_args", None), reads_headers=True)
        case "_inject_headers" | "_inject_asgi_headers":
            match frame.f_locals.get("current_limit"):
                case (_, identifiers):
                    return Caller(identifiers, reads_headers=True)
    return Caller()


class OwnHits:
    """The latest counts of requests. Each step is atomic, so there is no lock that a fork could leave held."""

    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        # An entry holds its list, so that no other object can get the same `id`.
        self._hits: OrderedDict[int, tuple[object, str, Count]] = OrderedDict()

    def store(self, caller: Caller, key: str, count: Count) -> None:
        if not (self._is_enabled and isinstance(caller.identifiers, list)):
            return
        self._hits[id(caller.identifiers)] = (caller.identifiers, key, count)
        if len(self._hits) > MAX_HITS:
            with contextlib.suppress(KeyError):
                self._hits.popitem(last=False)

    def find(self, caller: Caller, key: str) -> Count | None:
        """Returns the count for the caller's headers, unless its window has ended."""
        if not caller.reads_headers or (hit := self._hits.get(id(caller.identifiers))) is None:
            return None
        _, stored_key, count = hit
        if stored_key != key:
            return None
        now = time.time()
        if now < count.reset_at:
            return count
        # An unused key has no window that could have ended.
        return None if count.used else Count(0, now)
