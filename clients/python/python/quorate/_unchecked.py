"""The option `if_unchecked`: a limit for the requests that no limiter further in has seen.

    request ──► outer limiter ──► authentication ──► inner limiter ──► handler
                     ▲                  │ refuses         │ sets the mark
                     └── checks, unless the mark is set ◄─┘

So a request makes one check, and one that an inner limit denies costs its address nothing. An inner limiter
that exempts a request, or grants it under other policies, may stand before authentication. So a 401 or 403 after it
is checked too.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from ._native import Decision

# The name under which the ASGI scope or the WSGI environment has its `Mark`.
MARK = "quorate.mark"

# The headers that a response keeps if a rejection replaces it. Any other could tell a right token from a wrong one.
_KEPT_HEADERS = "access-control-"
_PREFLIGHT_HEADERS = {"origin", "access-control-request-method"}
_CREDENTIAL_HEADERS = {"authorization", "cookie"}


class Mark:
    """What limiters have done with a request. It is an object, because middleware may pass on a copy of the scope."""

    is_exempt = False
    is_rejected = False
    # The policies under which limiters have granted it.
    granted: tuple[str, ...] = ()
    # The decision of the limiter that has denied the request.
    denial: Decision | None = None


def mark_exempt(context: Mapping[str, Any]) -> None:
    """Tells the outer limiter, if there is one, that the request is exempt."""
    if mark := context.get(MARK):
        mark.is_exempt = True


def mark_rejected(context: Mapping[str, Any], denial: Decision | None = None) -> None:
    """Tells the outer limiter, if there is one, that the request is rejected."""
    if mark := context.get(MARK):
        mark.is_rejected, mark.denial = True, mark.denial if denial is None else denial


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


def is_replaceable(context: Mapping[str, Any], status: int) -> bool:
    """Returns whether a rejection may replace the response. Otherwise the caller must learn that work may be done."""
    return status >= 400 or (status >= 200 and method_of(context) in ("GET", "HEAD"))


def cors_headers(headers: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Returns the headers without which a browser cannot read a rejection."""
    kept = [(name, value) for name, value in headers if name.lower().startswith(_KEPT_HEADERS)]
    return [*kept, ("vary", "Origin")] if kept else []
