"""Reservations and permits."""

from collections.abc import Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from . import _native
from ._errors import Error, RateLimited
from ._log import logger
from ._native import Call, Decision
from ._run import Steps, awaitable, blocking, describe, finish, finish_steps, wait, wait_for_steps
from ._types import Amounts, Seconds, Settled

if TYPE_CHECKING:
    from typing_extensions import Self

P = ParamSpec("P")
N = TypeVar("N")
G = TypeVar("G", bound="_Grant[Any]")


class _Grant(Generic[N]):
    def __init__(self, decision: Decision, native: N) -> None:
        self.decision = decision
        self._native = native

    @property
    def allowed(self) -> bool:
        """Whether it was granted."""
        return self.decision.allowed

    def __bool__(self) -> bool:
        return self.decision.allowed

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.decision!r})"

    def _enter(self) -> "Self":
        if not self.allowed:
            raise RateLimited(self.decision)
        return self

    def _exit(self, exception: object) -> Steps[None]:
        yield from ()


class _WithBlock(_Grant[N]):
    def __enter__(self) -> "Self":
        return self._enter()

    def __exit__(self, exception: object = None, *_: object) -> None:
        wait_for_steps(self._exit(exception))


class _AsyncWithBlock(_Grant[N]):
    async def __aenter__(self) -> "Self":
        return self._enter()

    async def __aexit__(self, exception: object = None, *_: object) -> None:
        await finish_steps(self._exit(exception))


def settle(self: _Grant[_native.Reservation], actual: Amounts, *, timeout: Seconds | None = None) -> Call[Settled]:
    """Corrects the charge to `actual`. Returns the number of limits that changed, which has `used` and `remaining`.

    For several limits, name the policy of each that is not fixed, as in `{"tokens": 900, "cents": 7}`. A list follows
    the limits as they were passed to `reserve_all`. Amounts that do not fit leave the reservation usable.

    A settlement that has started completes, even if its caller is canceled.
    """
    return self._native.settle(actual, timeout)


def refund(self: _Grant[_native.Reservation], *, timeout: Seconds | None = None) -> Call[int]:
    """Returns the whole reserved cost, and the number of limits that changed."""
    return self._native.refund(timeout)


def release(self: _Grant[_native.Permit], *, timeout: Seconds | None = None) -> Call[int]:
    """Releases the permit and waits for that. Returns the number of its limits that still counted it."""
    return self._native.release(timeout)


class _Reservation(_Grant[_native.Reservation]):
    @property
    def handle(self) -> str | None:
        """The text that `Client.settle` and `Client.refund` take, in any process.

        It is None unless the cluster has granted a call with `with_handle` or a `request_id`.
        """
        return self._native.handle


class Reservation(_Reservation, _WithBlock[_native.Reservation]):
    """Reserved units, or a denial. Unless it is settled or refunded, the whole cost stays charged.

    It can still be settled after its `with` block. One without a `handle` is settled at its estimate when its last
    reference goes or its client closes, so that its bucket refills.
    """

    settle = blocking(settle)
    refund = blocking(refund)


class AsyncReservation(_Reservation, _AsyncWithBlock[_native.Reservation]):
    """A `Reservation` for asyncio."""

    settle = awaitable(settle)
    refund = awaitable(refund)


class _Permit(_Grant[_native.Permit]):
    @property
    def lost(self) -> bool:
        """Whether the cluster may have stopped counting the permit, as after a long outage. Stop the work if so."""
        return self._native.is_lost()

    def _exit(self, exception: object) -> Steps[None]:
        # A coroutine that is being closed may not wait.
        if exception is GeneratorExit:
            return self._native.discard()
        try:
            yield self._native.release_or_detach()
        except Error as error:
            logger.warning("a permit may be held until its ttl ends: %s", error)


class Permit(_Permit, _WithBlock[_native.Permit]):
    """A place under a concurrency limit, or a denial.

    It renews itself. Its `with` block ends once it is released. In a known outage, and after garbage collection, it is
    released in the background.
    """

    release = blocking(release)


class AsyncPermit(_Permit, _AsyncWithBlock[_native.Permit]):
    """A `Permit` for asyncio."""

    release = awaitable(release)


class Pending(Coroutine[Any, Any, G]):
    """A reservation or permit that is yet to be asked for. Use it with `await` or `async with`."""

    _grant: G

    def __init__(self, coroutine: Coroutine[Any, Any, G]) -> None:
        self._coroutine = coroutine

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine.throw(*exception)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, G]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> G:
        self._grant = await self._coroutine
        return self._grant._enter()

    async def __aexit__(self, exception: object = None, *_: object) -> None:
        steps = self._grant._exit(exception)
        # The caller may keep this object, which must not keep a reservation open.
        del self._grant
        await finish_steps(steps)


def blocking_grant(start: Callable[P, Call[tuple[Decision, N]]], wrap: Callable[[Decision, N], G]) -> Callable[P, G]:
    def method(*arguments: P.args, **options: P.kwargs) -> G:
        return wrap(*wait(start(*arguments, **options)))

    describe(method, start, wrap)
    return method


def pending_grant(
    start: Callable[P, Call[tuple[Decision, N]]], wrap: Callable[[Decision, N], G]
) -> Callable[P, Pending[G]]:
    async def take(*arguments: P.args, **options: P.kwargs) -> G:
        return wrap(*await finish(start(*arguments, **options)))

    def method(*arguments: P.args, **options: P.kwargs) -> Pending[G]:
        return Pending(take(*arguments, **options))

    describe(method, start, wrap)
    return method
