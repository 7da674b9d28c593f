import threading
from collections import defaultdict
from collections.abc import Callable
from typing import Any

# These stand in for a table that all workers share, and for its row locks. Delete its rows after 10 minutes.
results: dict[tuple[str, str], Any] = {}
locks: dict[tuple[str, str], threading.Lock] = defaultdict(threading.Lock)


class StillRunning(Exception):
    """Another attempt at the same order is doing its work."""


def once(customer: str, order: str | None, work: Callable[[], Any]) -> Any:
    """Returns the order's stored result, or else does the work."""
    if order is None:
        return work()
    name = customer, order
    if not locks[name].acquire(blocking=False):
        raise StillRunning
    try:
        if name not in results:
            results[name] = work()
        return results[name]
    finally:
        locks[name].release()
