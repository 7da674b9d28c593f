"""The settings and the connection that both clients have."""

import atexit
import inspect
import os
import weakref
from collections.abc import Iterable, Mapping
from typing import TypeAlias

from ._bill import refund_unfinished
from ._errors import InvalidError
from ._native import Call, Connection, FakeCluster, close_all
from ._outcomes import Hook, Observer
from ._run import wait
from ._types import Fallback, Seconds, listed

File: TypeAlias = str | os.PathLike[str]

_clients: weakref.WeakSet["BaseClient"] = weakref.WeakSet()


def _variable(name: str) -> str | None:
    return os.environ.get(f"QUORATE_{name}") or None


class BaseClient:
    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        timeout: Seconds | None = None,
        connect_timeout: Seconds = 5,
        on_unavailable: Mapping[str, Fallback] | None = None,
        fail_open_until_connected: Iterable[str] = (),
        on_decision: Hook | None = None,
        remember_denials: Seconds = 1,
        tls_ca: File | None = None,
        tls_cert: File | None = None,
        tls_key: File | None = None,
        token: str | None = None,
        token_file: File | None = None,
        allow_plaintext_token: bool = False,
        _fake: FakeCluster | None = None,
    ) -> None:
        """Validates the settings. Each process connects at its first call.

        Args:
            endpoints: Nodes as "host:port,host:port". With "https://", the system's CAs are trusted. The default is
                QUORATE_ENDPOINTS, or "127.0.0.1:7600".
            timeout: How long a check waits for its decision before `on_unavailable` applies. By default, a check that
                fails closed waits 3 seconds, which outlasts an election, and any other 1 second.
            connect_timeout: How much longer the first calls of a process wait for the first connection.
            on_unavailable: The outcome in an outage, by policy. It replaces the policies' own settings.
            fail_open_until_connected: The policies that fail open on a machine that has never reached the cluster.
                Afterwards their own settings apply, which the client keeps in $XDG_CACHE_HOME/quorate.
            on_decision: A function that gets the `Outcome` of each check, reservation and permit, also in middleware.
                It runs on the caller's thread or event loop, so it must not block. Its exceptions are only logged.
            remember_denials: The longest time for which a denial is repeated from memory.
            tls_ca: A PEM file of the CAs to trust. The default is QUORATE_TLS_CA.
            tls_cert: A client certificate. The default is QUORATE_TLS_CERT.
            tls_key: Its private key. The default is QUORATE_TLS_KEY.
            token: A bearer token. The default is QUORATE_TOKEN.
            token_file: A file with a token, which may be replaced at any time. The default is QUORATE_TOKEN_FILE.
            allow_plaintext_token: Whether to send the token without TLS.
        """
        if _fake is None:
            if endpoints is None:
                endpoints = _variable("ENDPOINTS") or "127.0.0.1:7600"
            tls_ca = tls_ca or _variable("TLS_CA")
            if (tls_cert, tls_key, token, token_file) == (None, None, None, None):
                tls_cert, tls_key, token, token_file = map(_variable, ["TLS_CERT", "TLS_KEY", "TOKEN", "TOKEN_FILE"])
        self._observer = Observer()
        self._connection = Connection(
            {
                "endpoints": [endpoints] if isinstance(endpoints, str) else list(endpoints or ()),
                "timeout": timeout,
                "connect_timeout": connect_timeout,
                "on_unavailable": dict(on_unavailable or {}),
                "fail_open_until_connected": listed(fail_open_until_connected),
                "observer": self._observer,
                "remember_denials": remember_denials,
                "tls_ca": tls_ca,
                "tls_cert": tls_cert,
                "tls_key": tls_key,
                "token": token,
                "token_file": token_file,
                "allow_plaintext_token": allow_plaintext_token,
                "fake": _fake,
            }
        )
        self.on_decision = on_decision
        _clients.add(self)

    @property
    def on_decision(self) -> Hook | None:
        """The function that gets the `Outcome` of each check, reservation and permit. It can be replaced."""
        return self._observer.hook

    @on_decision.setter
    def on_decision(self, hook: Hook | None) -> None:
        if hook is not None and (not callable(hook) or inspect.iscoroutinefunction(hook)):
            raise InvalidError(f"on_decision must be a function that is not async, or None, not {hook!r}")
        self._observer.hook = hook
        self._connection.set_has_hook(hook is not None)

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"

    def _start_closing(self) -> Call[None] | None:
        refund_unfinished(self._connection)
        return self._connection.close()

    def _close(self) -> None:
        if call := self._start_closing():
            wait(call)


@atexit.register
def _close_all() -> None:
    """Refunds unfinished requests, returns unused leases, settles open reservations, and finishes background calls."""
    for client in list(_clients):
        client._close()
    # These are the clients that only a reservation or a correction has kept alive.
    if call := close_all():
        wait(call)
