"""The default key of a request: the address of its client, behind proxies on TCP or on a Unix socket."""

from collections.abc import Callable, Mapping, Sequence
from ipaddress import ip_address
from typing import Any, TypeAlias, TypeVar

from ._log import SETUP_INTERVAL_SECONDS, Warnings
from ._native import ClientIp
from ._types import listed

Request = TypeVar("Request")
# The address of a request's peer, and its X-Forwarded-For headers. If the server has replaced the peer with an address
# from those, the last item is the real peer, or "" if that is lost.
Origin: TypeAlias = tuple[str, list[str], str | None]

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


def asgi_origin(scope: Mapping[str, Any]) -> Origin:
    forwarded = [value.decode("latin-1") for name, value in scope["headers"] if name == b"x-forwarded-for"]
    client = scope.get("client") or [""]
    # An address from the header has the port 0, unless its entry has one.
    if forwarded and len(client) > 1 and (not client[1] or _lists_port(forwarded, client[1])):
        return client[0], forwarded, ""
    return client[0], forwarded, None


def _lists_port(forwarded: list[str], port: int) -> bool:
    text = ",".join(forwarded)
    return ":" in text and f":{port}," in text + ","


def wsgi_origin(environ: Mapping[str, Any]) -> Origin:
    peer, forwarded = environ.get("REMOTE_ADDR") or "", environ.get("HTTP_X_FORWARDED_FOR")
    if forwarded is None:
        return peer, [], None
    if original := environ.get("werkzeug.proxy_fix.orig"):
        real_peer = original.get("REMOTE_ADDR") or ""
        return peer, [forwarded], None if real_peer == peer else real_peer
    # Other middleware that copies the first entry leaves no trace but the result.
    return peer, [forwarded], "" if peer and forwarded.startswith(peer + ",") else None


def _is_unix(peer: str) -> bool:
    return peer in _UNIX_PEERS or peer.startswith(("/", "unix:"))


def _is_public(peer: str) -> bool:
    try:
        return ip_address(peer).is_global
    except ValueError:
        return False


class Addresses:
    def __init__(self, trusted_proxies: list[str]) -> None:
        networks = [one for one in trusted_proxies if one != _UNIX]
        self._over_tcp = ClientIp(networks)
        self._has_networks = bool(networks)
        # Trusting the loopback address trusts every process of this machine.
        trusts_unix = _UNIX in trusted_proxies or self._over_tcp.quiet_key("127.0.0.1", ["192.0.2.1"]) != "127.0.0.1"
        self._over_unix = ClientIp([*networks, _UNIX_ADDRESS]) if trusts_unix else None
        self._warn = Warnings(SETUP_INTERVAL_SECONDS).warn

    def key(self, peer: str, forwarded_for: list[str], real_peer: str | None) -> str | None:
        if peer == _TEST_PEER:
            return peer
        if _is_unix(peer):
            key = self._over_unix.key(_UNIX_ADDRESS, forwarded_for) if self._over_unix else None
            return None if key == _UNIX_ADDRESS else key
        if real_peer is None:
            return self._over_tcp.key(peer, forwarded_for)
        if not real_peer and forwarded_for == [peer]:
            return self._over_tcp.quiet_key(peer, ())
        # The peer is no proxy, so the native warnings about proxies do not apply.
        key = self._over_tcp.quiet_key(peer, forwarded_for)
        # Without a list of proxies, a private peer is taken for one.
        can_judge_proxy = not _is_unix(real_peer) and (self._has_networks or _is_public(real_peer))
        if self._over_tcp.quiet_key(real_peer if can_judge_proxy else None, forwarded_for) not in (key, None):
            self._warn(
                "the server or a middleware has replaced the peer with an address from X-Forwarded-For that the caller "
                "can forge; list your proxies in trusted_proxies, and remove ProxyFix, or give uvicorn the same "
                "networks in --forwarded-allow-ips"
            )
        return key


def address_key(trusted_proxies: Sequence[str], origin: Callable[[Request], Origin]) -> Callable[[Request], str | None]:
    """Returns the default key function."""
    addresses = Addresses(listed(trusted_proxies))
    return lambda request: addresses.key(*origin(request))
