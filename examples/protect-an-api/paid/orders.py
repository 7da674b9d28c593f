import hashlib
import json
import threading
from collections import defaultdict
from collections.abc import Callable
from typing import Any

# These stand in for a table that all workers share, and for its row locks. Delete its rows after 10 minutes.
results: dict[tuple[str, str], Any] = {}
locks: dict[tuple[str, str], threading.Lock] = defaultdict(threading.Lock)


class StillRunning(Exception):
    """Another attempt at the same order is doing its work."""


def order_id(method: str, target: str, key: str | None, body: bytes) -> str | None:
    """Returns a request ID that covers all that the route reads. `target` is the path with its query."""
    if not key:
        return None
    return json.dumps([method, target, key, hashlib.sha256(body).hexdigest()], separators=(",", ":"))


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
