"""Runs native calls on a thread or on an event loop, so that each operation is written once for both."""

import asyncio
import functools
import inspect
import itertools
import os
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, NoReturn, ParamSpec, TypeAlias, TypeVar, cast, get_args

from ._errors import Error, InvalidError, UnsupportedError
from ._fairness import should_yield
from ._green import current_waiters
from ._native import Call, Poller
from ._types import Limit

T = TypeVar("T")
P = ParamSpec("P")

# An operation of several calls. It yields each call, and receives its result or its `Error`. On an event loop,
# it may also yield an awaitable that a function of the application has returned.
Steps: TypeAlias = Generator[Call[Any] | Awaitable[Any], Any, T]

# The usual results of an application's functions. It takes longer to ask whether they are awaitable.
_PLAIN_TYPES = frozenset([bool, int, str, list, Limit, type(None)])
# The margin of a guard. A request takes a place in that until its check has started.
_CALLS_PER_START = 8


class _Waiters:
    """The tasks of one event loop that wait for calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.poller = Poller()
        self.futures: dict[int, asyncio.Future[None]] = {}
        self.tokens = itertools.count()
        self._unstarted: list[tuple[Call[Any], int]] = []
        loop.add_reader(self.poller.fileno(), self._wake)

    def start_soon(self, loop: asyncio.AbstractEventLoop, call: Call[Any], token: int) -> None:
        """Starts `call` with the others of this turn of the loop, so that they share a frame and the wake of its thread."""
        if not self._unstarted:
            loop.call_soon(self._start)
        self._unstarted.append((call, token))
        if len(self._unstarted) == _CALLS_PER_START:
            self._start()

    def _start(self) -> None:
        calls, self._unstarted = self._unstarted, []
        for call, token in calls:
            future = self.futures.get(token)
            if future is not None and not future.done() and call.start(self.poller, token):
                self.futures.pop(token).set_result(None)

    def _wake(self) -> None:
        for token in self.poller.take():
            future = self.futures.pop(token, None)
            if future is not None and not future.done():
                future.set_result(None)


_waiters: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiters] = weakref.WeakKeyDictionary()
# A child that goes on with its parent's loop must not share the parent's socket.
os.register_at_fork(after_in_child=_waiters.clear)


def wait(call: Call[T]) -> T:
    """Blocks this thread, or only this greenlet, until the call ends."""
    waiters = current_waiters()
    return call.wait() if waiters is None else waiters.wait(call)


async def finish(call: Call[T]) -> T:
    """Awaits a call. Canceling the task cancels it."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        call.cancel()
        advice = "under trio, call a Client through trio.to_thread.run_sync, or run the server on asyncio"
        raise UnsupportedError(f"asynchronous calls need an asyncio event loop; {advice}", "unsupported") from None
    waiters = _waiters.get(loop) or _waiters.setdefault(loop, _Waiters(loop))
    poller, token = waiters.poller, next(waiters.tokens)
    future = None
    try:
        # A lone call starts at once.
        if waiters.futures and call.is_admission:
            future = waiters.futures[token] = loop.create_future()
            waiters.start_soon(loop, call, token)
            await future
        while (result := call.poll(poller, token)) is poller:
            future = waiters.futures[token] = loop.create_future()
            await future
    except BaseException as error:
        waiters.futures.pop(token, None)
        call.cancel()
        if future is None and isinstance(error, Error):
            await asyncio.sleep(0)
        raise
    if future is None and should_yield(result):
        await asyncio.sleep(0)
    return cast("T", result)


def _refuse(pending: Awaitable[object]) -> NoReturn:
    if inspect.iscoroutine(pending):
        pending.close()
    name = getattr(pending, "__qualname__", type(pending).__name__)
    raise InvalidError(f"cannot await {name} in synchronous code; use a plain function, or the middleware for ASGI")


def call_function(function: Callable[..., T | Awaitable[T]], *arguments: object) -> Steps[T]:
    """Calls a function of the application, which may be asynchronous if the steps run on an event loop."""
    result = function(*arguments)
    if type(result) not in _PLAIN_TYPES and inspect.isawaitable(result):
        result = yield result
    return cast("T", result)


def wait_for_steps(steps: Steps[T]) -> T:
    try:
        call = next(steps)
        while True:
            try:
                result = wait(call) if isinstance(call, Call) else _refuse(call)
            except Error as error:
                call = steps.throw(error)
            else:
                call = steps.send(result)
    except StopIteration as end:
        return cast("T", end.value)


async def finish_steps(steps: Steps[T]) -> T:
    try:
        call = next(steps)
        while True:
            try:
                result = await (finish(call) if isinstance(call, Call) else call)
            except Error as error:
                call = steps.throw(error)
            else:
                call = steps.send(result)
    except StopIteration as end:
        return cast("T", end.value)


def describe(method: Callable[..., object], start: Callable[..., object], returns: object = None) -> None:
    """Gives `method` the name, docstring and parameters of `start`, and the result of its call."""
    functools.update_wrapper(method, start)
    signature = inspect.signature(start)
    returns = returns or get_args(signature.return_annotation)[0]
    method.__dict__["__signature__"] = signature.replace(return_annotation=returns)


def blocking(start: Callable[P, Call[T]]) -> Callable[P, T]:
    """Returns a method that starts a call and waits for it."""

    def method(*arguments: P.args, **options: P.kwargs) -> T:
        return wait(start(*arguments, **options))

    describe(method, start)
    return method


def awaitable(start: Callable[P, Call[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Returns a coroutine method that starts a call and awaits it."""

    async def method(*arguments: P.args, **options: P.kwargs) -> T:
        return await finish(start(*arguments, **options))

    describe(method, start)
    return method
