"""The option `if_unchecked`, which makes a limiter the guard: it stands before authentication, and covers every route.

    request ──► guard ──► authentication ──► later limiter ──► handler
                  │ gives a ticket                │ takes the ticket over, and checks its limits too
                  └── or else the ticket is charged when the response starts

So a signed-in request makes one check, and one that a later limiter denies costs its address nothing. The native module
defers only a few tickets of each key, and no more than its units. Any other request waits briefly, or is checked first.
"""

from collections.abc import Container, Iterable, Mapping
from typing import Any, NamedTuple

from ._native import Ticket

# The name under which the ASGI scope or the WSGI environment lists the request's tickets.
TICKETS = "quorate.tickets"

_PREFLIGHT_HEADERS = {"origin", "access-control-request-method"}
_CREDENTIAL_HEADERS = {"authorization", "cookie", "x-api-key"}


def method_of(context: Mapping[str, Any]) -> str:
    return str(context.get("REQUEST_METHOD") or context.get("method") or "GET")


def is_preflight(context: Mapping[str, Any]) -> bool:
    """Returns whether an ASGI scope or a WSGI environment is that of a browser's CORS preflight."""
    if method_of(context) != "OPTIONS":
        return False
    if "REQUEST_METHOD" in context:
        names = {name[5:].lower().replace("_", "-") for name in context if name.startswith("HTTP_")}
    else:
        names = {name.decode("latin-1") for name, _ in context["headers"]}
    return names >= _PREFLIGHT_HEADERS and names.isdisjoint(_CREDENTIAL_HEADERS)


def allows_origin(headers: Iterable[tuple[str, str]]) -> bool:
    return any(name.lower().startswith("access-control-allow-") for name, _ in headers)


class OpenTicket(NamedTuple):
    """A guard's ticket, with the responses that make it free. Only its first ending counts."""

    ticket: Ticket
    is_preflight: bool
    refund_on: Container[int]

    def respond(self, status: int, *, answers_preflight: bool) -> None:
        """Ends the ticket as the response starts."""
        if status in self.refund_on or (self.is_preflight and answers_preflight and 200 <= status < 300):
            self.ticket.waive()
        else:
            self.ticket.charge()

    def close(self) -> None:
        """Ends the ticket of a request that may have got no response."""
        self.ticket.charge()
