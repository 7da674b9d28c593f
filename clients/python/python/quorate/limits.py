"""Storages for `limits`, and so for Flask-Limiter and SlowAPI. Importing this module registers their schemes.

    Limiter(get_remote_address, app=app, storage_uri="quorate://a:7600,b:7600")

They support the strategies "fixed-window" and "sliding-window-counter". The cluster needs the policy `counters`.
"""

from collections.abc import Callable
from typing import Any, NoReturn
from urllib.parse import parse_qsl

from limits.aio import storage as aio
from limits.errors import ConfigurationError
from limits.storage import SlidingWindowCounterSupport, Storage
from limits.storage.base import TimestampedSlidingWindow

from ._clients import Client
from ._counters import Counters
from ._errors import Error
from ._run import finish_steps, wait_for_steps

__all__ = ["AsyncQuorateStorage", "QuorateStorage"]

_SCHEMES = ["quorate", "quorates"]
# A call waits out the election of a new leader, as it would wait for a failover of Redis.
_TIMEOUT_SECONDS = 3

# The options, and how to read each from a URI.
_OPTIONS: dict[str, Callable[[str], object]] = {
    "policy": str,
    "key_prefix": str,
    "timeout": float,
    "connect_timeout": float,
    "tls_ca": str,
    "tls_cert": str,
    "tls_key": str,
    "token_file": str,
}


def _counters(uri: str | None, options: dict[str, Any]) -> Counters:
    scheme, _, rest = (uri or "").partition("://")
    hosts, _, query = rest.partition("?")
    if "@" in hosts:
        raise ConfigurationError("a Quorate URI has no user or password; use the option token or token_file")
    given = parse_qsl(query, keep_blank_values=True)
    unknown = ({name for name, _ in given} | (options.keys() - {"client", "token"})) - _OPTIONS.keys()
    if unknown:
        raise ConfigurationError(f"the Quorate storage has no option {min(unknown)!r}; it has {', '.join(_OPTIONS)}")
    try:
        options = {"timeout": _TIMEOUT_SECONDS, **{name: _OPTIONS[name](text) for name, text in given}, **options}
        policy, prefix = options.pop("policy", "counters"), options.pop("key_prefix", "")
        prefix_of_host = "https://" if scheme.endswith("quorates") else ""
        endpoints = [prefix_of_host + host for host in hosts.rstrip("/").split(",") if host] or None
        # A cached denial would hide a `clear` by another process.
        client = options.pop("client", None) or Client(endpoints, remember_denials=0, **options)
    except ValueError as error:
        raise ConfigurationError(f"the Quorate storage cannot be configured: {error}") from error
    return Counters(client, policy, prefix)


def _no_reset() -> NoReturn:
    raise NotImplementedError(
        "the Quorate storage cannot reset all keys; clear single keys, or remove the policy and apply it again"
    )


class QuorateStorage(Storage, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """The storage for `quorate://host:port,host:port`, or `quorates://` for TLS with the system's CAs.

    The URI's query or `options` may set `policy`, `key_prefix`, `timeout`, `connect_timeout`, `tls_ca`, `tls_cert`,
    `tls_key` and `token_file`. `options` may also have a `token`, or a whole `client`.
    """

    STORAGE_SCHEME = _SCHEMES

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._counters = _counters(uri, options)

    @property
    def base_exceptions(self) -> type[Exception]:
        return Error

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return wait_for_steps(self._counters.add(key, expiry, amount))

    def get(self, key: str) -> int:
        return wait_for_steps(self._counters.count(key))

    def get_expiry(self, key: str) -> float:
        return wait_for_steps(self._counters.expiry(key))

    def check(self) -> bool:
        return wait_for_steps(self._counters.is_healthy())

    def clear(self, key: str) -> None:
        wait_for_steps(self._counters.clear(key))

    def reset(self) -> NoReturn:
        _no_reset()

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return wait_for_steps(self._counters.take(key, limit, expiry, amount))

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return wait_for_steps(self._counters.periods(key, expiry))

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        wait_for_steps(self._counters.clear_periods(key, expiry))


class AsyncQuorateStorage(aio.Storage, aio.SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """The storage for `async+quorate://` and `async+quorates://`. See `QuorateStorage`."""

    STORAGE_SCHEME = [f"async+{scheme}" for scheme in _SCHEMES]  # noqa: RUF012 (the base class declares it)

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._counters = _counters(uri, options)

    @property
    def base_exceptions(self) -> type[Exception]:
        return Error

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return await finish_steps(self._counters.add(key, expiry, amount))

    async def get(self, key: str) -> int:
        return await finish_steps(self._counters.count(key))

    async def get_expiry(self, key: str) -> float:
        return await finish_steps(self._counters.expiry(key))

    async def check(self) -> bool:
        return await finish_steps(self._counters.is_healthy())

    async def clear(self, key: str) -> None:
        await finish_steps(self._counters.clear(key))

    async def reset(self) -> NoReturn:
        _no_reset()

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await finish_steps(self._counters.take(key, limit, expiry, amount))

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return await finish_steps(self._counters.periods(key, expiry))

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await finish_steps(self._counters.clear_periods(key, expiry))
