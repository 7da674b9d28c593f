"""Reports to a bill what becomes of a synchronous request: its body's first chunk, its failure, or a hang-up."""

import select
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from ._bill import Bill
from ._run import wait_for_steps

Chunk = TypeVar("Chunk")

# Only Linux reports a hang-up while unread data is left.
_HUNG_UP = getattr(select, "POLLRDHUP", 0)


def _poller() -> Any:
    """Returns the system's own poll object, which gevent and eventlet replace or remove."""
    if monkey := sys.modules.get("gevent.monkey"):
        return monkey.get_original("select", "poll")()
    eventlet = sys.modules.get("eventlet")
    return (eventlet.patcher.original("select") if eventlet else select).poll()


def _has_hung_up(connection: Any) -> bool:
    if connection is None:
        return False
    if connection.fileno() < 0:
        return True
    poller = _poller()
    poller.register(connection.fileno(), _HUNG_UP)
    return bool(poller.poll(0))


def hang_up_probe(environ: Mapping[str, Any]) -> Callable[[], bool]:
    """Returns a function that tells whether the customer has closed its connection, if the WSGI server shows that."""
    connection = environ.get("gunicorn.socket") or environ.get("werkzeug.socket")
    return environ.get("waitress.client_disconnected") or partial(_has_hung_up, connection)


def is_file(body: object, environ: Mapping[str, Any]) -> bool:
    """Returns whether the server may send `body` straight from a file, provided that nothing wraps it."""
    wrapper = environ.get("wsgi.file_wrapper")
    return isinstance(body, wrapper) if isinstance(wrapper, type) else wrapper is not None and hasattr(body, "fileno")


@contextmanager
def failing(bill: Bill) -> Iterator[None]:
    """Reports any exception, including a worker's `SystemExit` and gevent's `Timeout`."""
    try:
        yield
    except BaseException as error:
        wait_for_steps(bill.fail(error))
        raise


def watched(chunks: Iterable[Chunk], bill: Bill) -> Iterator[Chunk]:
    """Yields `chunks`. The request is served from the first one that is not empty."""
    with failing(bill):
        for chunk in chunks:
            if chunk:
                bill.keep()
            yield chunk
    bill.keep()
