"""Storages for `limits`, and so for Flask-Limiter and SlowAPI. Importing this module registers their schemes.

    Limiter(get_remote_address, app=app, storage_uri="quorate://a:7600,b:7600")

They support all three strategies. The cluster needs the policy `counters`, and `counters-moving` for "moving-window".
The option `aligned` also needs one for each window, such as `counters-1m`.
"""

import time
from collections.abc import Callable, Iterable
from typing import Any, NoReturn, cast
from urllib.parse import parse_qsl

from limits.aio import storage as aio
from limits.errors import ConfigurationError
from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
from limits.storage.base import TimestampedSlidingWindow

from ._aligned import AlignedCounters
from ._clients import Client
from ._counters import DEFAULT_POLICY, Counters
from ._counts import Count, rate_of
from ._errors import Error
from ._own_hits import Caller, OwnHits, find_caller
from ._run import finish_steps, wait_for_steps

__all__ = ["AsyncQuorateStorage", "QuorateStorage"]

_SCHEMES = ["quorate", "quorates"]
_TRACE_OF_A_UNIT = 1e-9


def _boolean(text: str) -> bool:
    if text.lower() not in ("true", "false", "1", "0"):
        raise ValueError(f"{text!r} is not true or false")
    return text.lower() in ("true", "1")


# The options, and how to read each from a URI.
_OPTIONS: dict[str, Callable[[str], object]] = {
    "policy": str,
    "key_prefix": str,
    "aligned": _boolean,
    "timeout": float,
    "connect_timeout": float,
    "tls_ca": str,
    "tls_cert": str,
    "tls_key": str,
    "token_file": str,
    "allow_plaintext_token": _boolean,
}
# The options of Redis that have an equivalent, and those that tune what the client does by itself.
_REDIS_NAMES = {"socket_timeout": "timeout", "socket_connect_timeout": "connect_timeout"}
_REDIS_TUNING = {"health_check_interval", "max_connections", "retry_on_timeout", "socket_keepalive"}


def _translated(options: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Renames the options of Redis, whose None means no timeout."""
    kept = [(name, value) for name, value in options if name not in _REDIS_TUNING]
    return {
        _REDIS_NAMES.get(name, name): value for name, value in kept if name not in _REDIS_NAMES or value is not None
    }


def _whole(units: float) -> int:
    """Accepts a cost such as 2.0. The client refuses any other float."""
    return int(units) if isinstance(units, float) and units.is_integer() else cast("int", units)


def _endpoints(hosts: str, scheme: str) -> list[str]:
    """Gives each host the scheme. A bare port belongs to the host before it, and so has that scheme."""
    return [host if host.isdigit() else scheme + host for host in map(str.strip, hosts.rstrip("/").split(",")) if host]


def _configure(uri: str | None, options: dict[str, Any]) -> Counters:
    scheme, _, rest = (uri or "").partition("://")
    hosts, _, query = rest.partition("?")
    if "@" in hosts:
        raise ConfigurationError("a Quorate URI has no user or password; use the option token or token_file")
    given, options = _translated(parse_qsl(query, keep_blank_values=True)), _translated(options.items())
    unknown = (given.keys() | (options.keys() - {"client", "token"})) - _OPTIONS.keys()
    if unknown:
        raise ConfigurationError(f"the Quorate storage has no option {min(unknown)!r}; it has {', '.join(_OPTIONS)}")
    try:
        read = {name: _OPTIONS[name](text) for name, text in given.items()}
        options = {**read, **options}
        policy, prefix = options.pop("policy", DEFAULT_POLICY), options.pop("key_prefix", "")
        kind = AlignedCounters if _boolean(str(options.pop("aligned", False))) else Counters
        endpoints = _endpoints(hosts, "https://" if scheme.endswith("quorates") else "") or None
        # A cached denial would hide a `clear` by another process.
        client = options.pop("client", None) or Client(endpoints, remember_denials=0, **options)
    except ValueError as error:
        raise ConfigurationError(f"the Quorate storage cannot be configured: {error}") from error
    return kind(client, policy, prefix)


def _no_reset() -> NoReturn:
    raise NotImplementedError(
        "the Quorate storage cannot reset all keys; clear single keys, or remove the policy and apply it again"
    )


class QuorateStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """The storage for `quorate://host:port,host:port`, or `quorates://` for TLS with the system's CAs.

    The URI's query or `options` may set `policy`, `key_prefix`, `timeout`, `connect_timeout`, `tls_ca`, `tls_cert`,
    `tls_key`, `token_file` and `allow_plaintext_token`. `options` may also have a `token`, or a whole `client`.

    With the option `aligned`, the usual fixed windows follow the clock, grants come from escrow, and denied hits are
    not counted.
    """

    STORAGE_SCHEME = _SCHEMES

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._counters = _configure(uri, options)
        # Flask-Limiter's command line shows this backend.
        self.storage = self._counters.client
        self._own_hits = OwnHits()

    @property
    def base_exceptions(self) -> type[Exception]:
        return Error

    def _count(self, caller: Caller, key: str) -> Count:
        count = self._own_hits.find(caller, key)
        if count is None:
            generation = self._own_hits.generation(key)
            count = wait_for_steps(self._counters.count(key))
            self._own_hits.store(caller, key, generation, count)
        return count

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        caller = find_caller()
        hit = self._counters.add(key, expiry, _whole(amount), caller.is_deduction)
        generation = self._own_hits.generation(key)
        try:
            total, count = wait_for_steps(self._counters.logged(hit))
        finally:
            if caller.identifiers is None:
                self._own_hits.forget(key)
        self._own_hits.store(caller, key, generation, count)
        return total

    def get(self, key: str) -> int:
        return self._count(find_caller(), key).used

    def get_expiry(self, key: str) -> float:
        caller = find_caller()
        count = self._count(caller, key)
        # Under `deduct_when`, a denial is no hit, and so starts no window. Its caller must not come back at once.
        if caller.is_denial and not count.used and count.reset_at <= time.time() and (rate := rate_of(key)):
            return time.time() + rate.seconds
        return count.reset_at

    def check(self) -> bool:
        return wait_for_steps(self._counters.is_healthy())

    def clear(self, key: str) -> None:
        try:
            wait_for_steps(self._counters.clear(key))
        finally:
            self._own_hits.forget(key)

    def reset(self) -> NoReturn:
        _no_reset()

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return wait_for_steps(self._counters.logged(self._counters.append(key, limit, expiry, _whole(amount))))

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return wait_for_steps(self._counters.entries(key, limit, expiry))

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return wait_for_steps(self._counters.logged(self._counters.take(key, limit, expiry, _whole(amount))))

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        previous, previous_left, current, left = wait_for_steps(self._counters.periods(key, expiry))
        if not (previous or current) and find_caller().is_denial:
            # `limits` gives a key without a count no wait. This count has one, and is rounded down to 0 units.
            return 0, 0.0, cast("int", _TRACE_OF_A_UNIT), self._counters.left_of_period(expiry)
        return previous, previous_left, current, left

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        wait_for_steps(self._counters.clear_periods(key, expiry))


class AsyncQuorateStorage(
    aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport, TimestampedSlidingWindow
):
    """The storage for `async+quorate://` and `async+quorates://`. See `QuorateStorage`."""

    STORAGE_SCHEME = [f"async+{scheme}" for scheme in _SCHEMES]  # noqa: RUF012 (the base class declares it)

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._counters = _configure(uri, options)
        # Flask-Limiter's command line shows this backend.
        self.storage = self._counters.client

    @property
    def base_exceptions(self) -> type[Exception]:
        return Error

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        total, _ = await finish_steps(self._counters.logged(self._counters.add(key, expiry, _whole(amount))))
        return total

    async def get(self, key: str) -> int:
        return (await finish_steps(self._counters.count(key))).used

    async def get_expiry(self, key: str) -> float:
        return (await finish_steps(self._counters.count(key))).reset_at

    async def check(self) -> bool:
        return await finish_steps(self._counters.is_healthy())

    async def clear(self, key: str) -> None:
        await finish_steps(self._counters.clear(key))

    async def reset(self) -> NoReturn:
        _no_reset()

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await finish_steps(self._counters.logged(self._counters.append(key, limit, expiry, _whole(amount))))

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return await finish_steps(self._counters.entries(key, limit, expiry))

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return await finish_steps(self._counters.logged(self._counters.take(key, limit, expiry, _whole(amount))))

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return await finish_steps(self._counters.periods(key, expiry))

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await finish_steps(self._counters.clear_periods(key, expiry))
