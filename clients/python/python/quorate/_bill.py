"""Decides whether a request stays billed, from the way that it ends. The integrations only report what happens.

    granted ── the customer leaves before the handler starts ──► give_up: free
       │
       ├── a status that is free ──────────────────────────────► respond: free
       ├── an exception, a cancellation or a failed stream ────► fail: as the status 500
       ├── a shutdown ─────────────────────────────────────────► cancel: free of billed limits
       ├── `OPTIONS` or a redirect, without a handler ─────────► waive: free of billed limits
       └── the first chunk, or the end of the response ────────► keep: billed

A bill is closed once, by a refund or by `keep`. After the handler has started, a customer who has left gets no refund.
A limit is billed if its policy records usage or spends credits.
"""

import contextlib
import os
from collections.abc import Callable, Container, Sequence
from weakref import WeakValueDictionary

from ._errors import Error
from ._native import Connection, Decision, LimitSpec
from ._overlap import started
from ._run import Steps

# The name under which the ASGI scope or the WSGI environment lists the request's bills.
BILLS = "quorate.bills"
FAILED = 500
# These can be the answer to a lookup, so `refund_on` alone decides whether they are billed.
_NOT_FOUND = (404, 410)
# The exceptions with which Starlette, Werkzeug and Django report an upload that was cut off.
_HANG_UPS = ("ClientDisconnect", "ClientDisconnected", "UnreadablePostError")
# The exceptions with which a synchronous worker stops its handlers.
_SHUTDOWNS = ("SystemExit", "KeyboardInterrupt", "GreenletExit")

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
        *,
        is_billed: bool,
        unbilled: Sequence[LimitSpec],
        has_id: bool,
        refund_on: Container[int],
        has_left: Callable[[], bool],
        warn: Callable[..., None],
    ) -> None:
        """`is_billed` says whether any limit of the request is billed, and `unbilled` lists the others."""
        self._connection, self._decision, self._refund_on, self._warn = connection, decision, refund_on, warn
        self.is_billed, self._unbilled = is_billed, unbilled
        self.has_id, self.has_left = has_id, has_left
        _unfinished[id(self)] = self

    def is_free(self, status: int) -> bool:
        """Returns whether `status` would end this bill with a refund, provided that the customer is still there."""
        return self.is_open and (status in self._refund_on or self._is_failed_replay(status))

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
        yield from self.cancel() if _is_one_of(error, _SHUTDOWNS) else self.respond(FAILED)

    def is_free_if_canceled(self) -> bool:
        """Returns whether `cancel` would refund, provided that the customer is still there."""
        return (self.is_open and self.is_billed) or self.is_free(FAILED)

    def cancel(self) -> Steps[None]:
        """Takes the server's end of the handler, as in a shutdown. It is a failure, and no billed limit counts it."""
        yield from self.respond(FAILED) if self.has_left() else self.waive(FAILED)

    def waive(self, status: int) -> Steps[None]:
        """Frees the request of its billed limits. The others count it, unless `status` is free."""
        if self.is_free(status):
            yield from self.give_up()
        elif self.is_open and self.is_billed and (yield from self.give_up()):
            # A refund is whole. These are separate calls, because the request's own permit may deny one.
            for limit in self._unbilled:
                with contextlib.suppress(Error):
                    _, permit = yield self._connection.admit([limit], None, None)
                    permit.discard()

    def keep(self) -> None:
        """Ends a request that has been served."""
        self.is_open = False
        _unfinished.pop(id(self), None)

    def give_up(self) -> Steps[bool]:
        """Refunds the request, and returns whether it did. The refund completes even if the wait for it is canceled."""
        if not self.is_open:
            return False
        self.keep()
        self.is_refunding = True
        try:
            yield self._connection.refund(self._decision, None)
        except Error as error:
            self._warn("a request that was not served may stay charged: %s", error)
            return False
        finally:
            self.is_refunding = False
        return True


def refund_unfinished(connection: Connection) -> None:
    """Starts the refunds of the requests that a client's end cuts short. Closing the connection waits for them."""
    for reference in _unfinished.valuerefs():
        bill = reference()
        if bill is not None and bill._connection is connection and bill.is_free_if_canceled() and not bill.has_left():
            bill.keep()
            with contextlib.suppress(Error):
                started(connection.refund(bill._decision, None))
