"""Keeps the count that a request's hit returned, so that its headers need no further call.

`limits` tells a storage only the key, so a read for headers looks like any other read. A thread or a context does not
identify a request either: a view may read the same key, and SlowAPI writes a denial's headers on another thread. But
Flask-Limiter and SlowAPI build one list of identifiers for each limit of each request, and use that object for both the
hit and the headers. This module finds it in the calling frame.

Invariant: a count is returned only for the list that it was stored with. Any caller that is not recognized, such as a
library whose internals have changed, reads from the cluster. A change of a key that is not a request's hit, such as a
view's `clear`, ends all counts of that key.
"""

import contextlib
import functools
import sys
import time
from collections import OrderedDict
from dataclasses import dataclass
from typing import NamedTuple
from weakref import WeakValueDictionary

from ._counts import Count

# A request that outlasts this many later hits reads its headers from the cluster.
MAX_HITS = 1024


class Caller(NamedTuple):
    """The request on whose behalf a library calls the storage, and the purpose."""

    identifiers: object = None
    reads_headers: bool = False
    # Whether the hit records work that is already done, as under `deduct_when`.
    is_deduction: bool = False
    # The `id` of the request that makes a hit. Several of its limits can have the same key.
    request: int | None = None
    # Whether the headers are those of a denial.
    is_denial: bool = False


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
        case "__evaluate_limits" | "__check_conditional_deductions" as name:
            variables = frame.f_locals
            request = variables.get("request") if package == "slowapi" else sys.modules["flask"].request.environ
            is_deduction = name == "__check_conditional_deductions"
            return Caller(variables.get("args"), False, is_deduction, None if request is None else id(request))
        case "window":
            limit = frame.f_locals.get("self")
            is_denial = getattr(limit, "breached", False)
            return Caller(getattr(limit, "request_args", None), reads_headers=True, is_denial=is_denial)
        case "_inject_headers" | "_inject_asgi_headers":
            match frame.f_locals.get("current_limit"):
                case (_, identifiers):
                    is_denial = getattr(frame.f_locals.get("response"), "status_code", None) == 429
                    return Caller(identifiers, reads_headers=True, is_denial=is_denial)
    return Caller()


class Generation:
    """The time between two changes of a key that are not requests' hits."""


@dataclass
class _Hit:
    generation: Generation
    count: Count


class OwnHits:
    """The latest counts of requests. There is no lock that a fork could leave held, and a race only costs a read."""

    def __init__(self) -> None:
        # An entry holds its list, so that no other object can get the same `id`.
        self._hits: OrderedDict[int, tuple[object, _Hit]] = OrderedDict()
        # These entries last only while `_hits`, or a call in flight, refers to them.
        self._generations: WeakValueDictionary[str, Generation] = WeakValueDictionary()
        self._by_request: WeakValueDictionary[tuple[int, str], _Hit] = WeakValueDictionary()

    def generation(self, key: str) -> Generation:
        """Returns the value for `store`. Get it before the call, whose answer a `forget` may overtake."""
        return self._generations.setdefault(key, Generation())

    def forget(self, key: str) -> None:
        self._generations.pop(key, None)

    def store(self, caller: Caller, key: str, generation: Generation, count: Count) -> None:
        if not isinstance(caller.identifiers, list):
            return
        hit = _Hit(generation, count)
        if caller.request is not None:
            hit = self._by_request.setdefault((caller.request, key), hit)
            hit.generation, hit.count = generation, count
        self._hits[id(caller.identifiers)] = (caller.identifiers, hit)
        if len(self._hits) > MAX_HITS:
            with contextlib.suppress(KeyError):
                self._hits.popitem(last=False)

    def find(self, caller: Caller, key: str) -> Count | None:
        """Returns the count for the caller's headers, unless its window has ended."""
        if not caller.reads_headers or (entry := self._hits.get(id(caller.identifiers))) is None:
            return None
        _, hit = entry
        if hit.generation is not self._generations.get(key):
            return None
        count = hit.count
        now = time.time()
        if now < count.reset_at:
            return count
        # An unused key has no window that could have ended.
        return None if count.used else Count(0, now)
