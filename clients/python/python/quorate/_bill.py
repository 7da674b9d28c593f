"""Decides whether a request stays billed, from the way that it ends. The integrations only report what happens.

    granted ── the customer leaves before the handler starts ──► give_up: free
       │
       ├── a status that is free ──────────────────────────────► respond: free
       ├── an exception, a cancellation or a failed stream ────► fail: as the status 500
       └── the first chunk, or the end of the response ────────► keep: billed

A bill is closed once, by a refund or by `keep`. After the handler has started, a customer who has left gets no refund.
"""

from collections.abc import Callable, Container

from ._base import BaseClient
from ._errors import Error
from ._native import Decision
from ._run import Steps

# The name under which the ASGI scope or the WSGI environment lists the request's bills.
BILLS = "quorate.bills"
FAILED = 500
# These can be the answer to a lookup, so `refund_on` alone decides whether they are billed.
_NOT_FOUND = (404, 410)
# The exceptions with which Starlette, Werkzeug and Django report an upload that was cut off.
_HANG_UPS = ("ClientDisconnect", "ClientDisconnected", "UnreadablePostError")


class Bill:
    """The charge of one request at one limiter.

    A refund gives up only this request's hold, so a grant stays charged if another request with its ID was served.
    """

    is_open = True
    # Whether the handler is known to be at work, so that an error response must be that of a timeout around it.
    is_running = False
    # The status that the route's exception stands for, whichever error status its handler then sends.
    raised: int | None = None

    def __init__(
        self,
        client: BaseClient,
        decision: Decision,
        has_id: bool,
        refund_on: Container[int],
        has_left: Callable[[], bool],
        warn: Callable[..., None],
    ) -> None:
        self._client, self._decision, self._refund_on, self._warn = client, decision, refund_on, warn
        self.has_id, self.has_left = has_id, has_left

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
        if self.is_free(status) and not self.has_left():
            yield from self.give_up()

    def fail(self, error: BaseException | None = None) -> Steps[None]:
        """Takes a failure, which counts as 500. The status of an error page may follow."""
        if isinstance(error, GeneratorExit) or any(one.__name__ in _HANG_UPS for one in type(error).__mro__):
            self.keep()
        yield from self.respond(FAILED)

    def keep(self) -> None:
        """Ends a request that has been served."""
        self.is_open = False

    def give_up(self) -> Steps[None]:
        """Refunds the request. The refund completes even if the wait for it is canceled."""
        if not self.is_open:
            return
        self.is_open = False
        try:
            yield self._client._connection.refund(self._decision, None)
        except Error as error:
            self._warn("a request that was not served may stay charged: %s", error)
