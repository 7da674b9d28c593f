"""The default key of a request: the address of its client, behind proxies on TCP or on a Unix socket."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, TypeVar

from ._errors import InvalidError, Refusal
from ._native import ClientIp
from ._types import listed

Request = TypeVar("Request")

# The entry of `trusted_proxies` that stands for any peer on a Unix socket.
_UNIX = "unix"
# The address that such a peer gets. No real client has it.
_UNIX_ADDRESS = "0.0.0.0"
# The names that servers report for such a peer.
_UNIX_PEERS = ("", "localhost")
# The peer of Starlette's `TestClient`.
_TEST_PEER = "testclient"

NO_ADDRESS = (
    f'it has no client address; on a Unix socket, pass trusted_proxies=["{_UNIX}"] and let the proxy send '
    "X-Forwarded-For, or pass a function as `key`"
)
_NO_PROXIES = (
    "a limit by address needs trusted_proxies: the networks of the proxies in front of this server, such as "
    '["10.0.0.0/8"], or [] if callers connect directly'
)
_LOST_PEER = (
    "the server or a middleware has put an address from X-Forwarded-For in place of the peer; list your proxies in "
    "trusted_proxies, or switch that off, as with uvicorn's --no-proxy-headers"
)


class Origin(NamedTuple):
    """The peer of a request, and its X-Forwarded-For headers."""

    peer: str
    forwarded_for: list[str]
    # Whether the server has taken `peer` from those headers. A direct caller can fake the evidence for "maybe".
    replaced: Literal["no", "maybe", "yes"] = "no"


def asgi_origin(scope: Mapping[str, Any]) -> Origin:
    forwarded = [value.decode("latin-1") for name, value in scope["headers"] if name == b"x-forwarded-for"]
    peer, port = scope.get("client") or ("", None)
    text = ",".join(forwarded) + ","
    if not (forwarded and peer in text):
        return Origin(peer, forwarded)
    # An address from the header has the port 0, unless its entry has one.
    return Origin(peer, forwarded, "yes" if port == 0 else "maybe" if _lists_port(text, port) else "no")


def _lists_port(text: str, port: int | None) -> bool:
    return any(entry.strip().rpartition(":")[2].lstrip("+0") == str(port) for entry in text.split(","))


def wsgi_origin(environ: Mapping[str, Any]) -> Origin:
    peer, forwarded = environ.get("REMOTE_ADDR") or "", environ.get("HTTP_X_FORWARDED_FOR")
    if forwarded is None:
        return Origin(peer, [])
    if original := environ.get("werkzeug.proxy_fix.orig"):
        return Origin(original.get("REMOTE_ADDR") or "", [forwarded])
    # Other middleware that copies the first entry leaves no trace but the result.
    first, comma, _ = forwarded.partition(",")
    return Origin(peer, [forwarded], "maybe" if comma and peer and first.strip() == peer else "no")


def _is_unix(peer: str) -> bool:
    return peer in _UNIX_PEERS or peer.startswith(("/", "unix:"))


class Addresses:
    def __init__(self, trusted_proxies: list[str]) -> None:
        networks = [one for one in trusted_proxies if one != _UNIX]
        self._over_tcp = ClientIp(networks)
        self._has_proxies = bool(trusted_proxies)
        # Trusting the loopback address trusts every process of this machine.
        trusts_unix = _UNIX in trusted_proxies or self._over_tcp.quiet_key("127.0.0.1", ["192.0.2.1"]) != "127.0.0.1"
        self._over_unix = ClientIp([*networks, _UNIX_ADDRESS]) if trusts_unix else None

    def key(self, origin: Origin) -> str | None:
        peer, forwarded_for, replaced = origin
        if replaced != "no":
            key = self._over_tcp.quiet_key(None, forwarded_for)
            # If it matters whether the peer is real, either guess would let some caller choose its key.
            is_ambiguous = replaced == "maybe" and key != self._over_tcp.quiet_key(peer, forwarded_for)
            if is_ambiguous or not self._has_proxies:
                raise Refusal(500, _LOST_PEER)
            return key
        if peer == _TEST_PEER:
            return peer
        if _is_unix(peer):
            key = self._over_unix.key(_UNIX_ADDRESS, forwarded_for) if self._over_unix else None
            return None if key == _UNIX_ADDRESS else key
        return self._over_tcp.key(peer, forwarded_for)


def address_key(
    trusted_proxies: Sequence[str] | None, origin: Callable[[Request], Origin]
) -> Callable[[Request], str | None]:
    """Returns the default key function."""
    if trusted_proxies is None or isinstance(trusted_proxies, int):
        raise InvalidError(_NO_PROXIES)
    addresses = Addresses(listed(trusted_proxies))
    return lambda request: addresses.key(origin(request))
