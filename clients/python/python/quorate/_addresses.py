"""The default key of a request: the address of its client, behind proxies on TCP or on a Unix socket."""

from ._native import ClientIp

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


class Addresses:
    def __init__(self, trusted_proxies: list[str]) -> None:
        networks = [one for one in trusted_proxies if one != _UNIX]
        self._over_tcp = ClientIp(networks)
        # Trusting the loopback address trusts every process of this machine.
        trusts_unix = _UNIX in trusted_proxies or self._over_tcp.key("127.0.0.1", ["192.0.2.1"]) != "127.0.0.1"
        self._over_unix = ClientIp([*networks, _UNIX_ADDRESS]) if trusts_unix else None

    def key(self, peer: str, forwarded_for: list[str]) -> str | None:
        if peer == _TEST_PEER:
            return peer
        if peer not in _UNIX_PEERS and not peer.startswith(("/", "unix:")):
            return self._over_tcp.key(peer, forwarded_for)
        key = self._over_unix.key(_UNIX_ADDRESS, forwarded_for) if self._over_unix else None
        return None if key == _UNIX_ADDRESS else key
