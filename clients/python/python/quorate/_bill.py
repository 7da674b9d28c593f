"""Decides whether a request stays billed, from the way that it ends. The integrations only report what happens.

    granted ── the customer leaves before the handler starts ──► give_up: free
       │
       ├── a status in `refund_on`, or from 500 up if billed ──► respond: free
       ├── an exception, a shutdown or a failed stream ────────► fail: as the status 500
       ├── a later limiter refuses, or no handler runs ────────► waive: free if billed
       └── the first chunk, or the end of the response ────────► keep: billed

A bill is closed once, by a refund or by `keep`. After the handler has started, a customer who has left gets no refund.
A limit is billed if its policy records usage or spends credits. If a request has one, a refund leaves its other limits.
"""

import contextlib
import os
from collections.abc import Callable, Container, Sequence
from weakref import WeakValueDictionary

from ._errors import Error
from ._log import logger
from ._native import Connection, Decision
from ._overlap import started
from ._run import Steps
from ._types import Limit

# The name under which the ASGI scope or the WSGI environment lists the request's bills.
BILLS = "quorate.bills"
FAILED = 500
# These can be the answer to a lookup, so `refund_on` alone decides whether they are billed.
_NOT_FOUND = (404, 410)
# The exceptions with which Starlette, Werkzeug and Django report an upload that was cut off.
_HANG_UPS = ("ClientDisconnect", "ClientDisconnected", "UnreadablePostError")

# The open bills whose response has not started. `valuerefs` copies them in one step, so threads need no lock.
_unfinished: WeakValueDictionary[int, "Bill"] = WeakValueDictionary()
os.register_at_fork(after_in_child=_unfinished.clear)


def _is_one_of(error: BaseException | None, names: Container[str]) -> bool:
    return any(one.__name__ in names for one in type(error).__mro__)


class Bill:
    """The charge of one request at one limiter.

    A refund gives up only this request's hold, so a grant stays charged if another request with its ID was served.
    """

    is_open = True
    is_refunding = False
    # Whether the handler is known to be at work, so that an error response must be that of a timeout around it.
    is_running = False
    # The status that the route's exception stands for, whichever error status its handler then sends.
    raised: int | None = None

    def __init__(
        self,
        connection: Connection,
        decision: Decision,
        limits: Sequence[Limit],
        *,
        has_id: bool,
        refund_on: Container[int],
        has_left: Callable[[], bool],
    ) -> None:
        self._connection, self._decision, self._refund_on = connection, decision, refund_on
        self.is_billed, self._limits = decision.is_billed, limits
        self.has_id, self.has_left = has_id, has_left
        _unfinished[id(self)] = self

    def is_free(self, status: int) -> bool:
        """Returns whether `status` would end this bill with a refund, provided that the customer is still there."""
        if not self.is_open or self._decision.is_kept:
            return False
        return (self.is_billed and status >= FAILED) or status in self._refund_on or self._is_failed_replay(status)

    def _is_failed_replay(self, status: int) -> bool:
        """A replay that fails has served nothing, and its handler may leave the refund to the first request."""
        return status >= 400 and self._decision.replayed and not (status in _NOT_FOUND and self._refund_on != ())

    def respond(self, status: int) -> Steps[None]:
        """Takes the final status. Run it before the response leaves, so that an immediate retry finds its units.

        A status that is billed leaves the bill open, because the response may still fail before its first chunk.
        """
        _unfinished.pop(id(self), None)
        if self.is_free(status) and not self.has_left():
            yield from self.give_up()

    def fail(self, error: BaseException | None = None) -> Steps[None]:
        """Takes a failure, which counts as 500. The status of an error page may follow."""
        if isinstance(error, GeneratorExit) or _is_one_of(error, _HANG_UPS):
            self.keep()
        yield from self.respond(FAILED)

    def waive(self) -> Steps[None]:
        """Frees a request that no handler has served of its billed limits."""
        if self.is_billed:
            yield from self.give_up()

    def keep(self) -> None:
        """Ends a request that has been served."""
        self.is_open = False
        _unfinished.pop(id(self), None)

    def give_up(self) -> Steps[None]:
        """Refunds the request. The refund completes even if the wait for it is canceled."""
        if not self.is_open or self._decision.is_kept:
            return
        self.keep()
        self.is_refunding = True
        try:
            yield self._connection.refund(self._decision, None)
        except Error as error:
            charges = ", ".join(f"{one.cost} under {one.policy} for the key {one.key}" for one in self._limits)
            # Each loss is money, so none is left out of the log.
            logger.warning("a request that was not served may stay charged with %s: %s", charges, error)
        finally:
            self.is_refunding = False


def refund_unfinished(connection: Connection) -> None:
    """Starts the refunds of the requests that a client's end cuts short. Closing the connection waits for them."""
    for reference in _unfinished.valuerefs():
        bill = reference()
        if bill is not None and bill._connection is connection and bill.is_free(FAILED) and not bill.has_left():
            bill.keep()
            with contextlib.suppress(Error):
                started(connection.refund(bill._decision, None))
