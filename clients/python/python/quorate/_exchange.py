"""Watches the messages of an ASGI request, and reports its ending to its bills.

The outermost `Exchange` of a request is in its scope. It alone tells whether the customer has left, because middleware
further in makes up an `http.disconnect` after its own timeout. It also ends the bills of all limiters further in.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any, TypeAlias

from ._bill import FAILED, Bill
from ._caching import uncached
from ._native import Permit
from ._run import Steps, finish_steps

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]

# The name under which the scope has its outermost `Exchange`.
EXCHANGE = "quorate.exchange"
# The status that each message stands for, if it ends a WebSocket's handshake.
HANDSHAKE_STATUSES = {"websocket.accept": 101, "websocket.close": 403}

_DISCONNECTS = ("http.disconnect", "websocket.disconnect")
_BODIES = ("http.response.body", "websocket.http.response.body")
_FILES = ("http.response.pathsend", "http.response.zerocopysend")
# Looking for a disconnect stops when this much of the request waits for the application.
_MAX_EARLY_MESSAGES = 16
_MAX_EARLY_BYTES = 65_536
# The turns of the event loop within which a server delivers a message that it already has.
_POLL_TURNS = 2
# How long a shutdown waits for the refunds of the requests that it has canceled, and how often it looks at them.
_SHUTDOWN_TIMEOUT_SECONDS = 5
_SHUTDOWN_INTERVAL_SECONDS = 0.01

# The outermost exchanges that are running, and the thread of each.
_running: dict["Exchange", int] = {}


def encoded(headers: Iterable[tuple[str, str]]) -> list[tuple[bytes, bytes]]:
    """Returns headers as ASGI has them."""
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]


def decoded(message: Message) -> list[tuple[str, str]]:
    """Returns the headers of a response's first message."""
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in message.get("headers") or ()]


class _Inbox:
    """A `receive` that notices a disconnect, and can look ahead for one without losing a message."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._early: deque[Message] = deque()
        self._reader: asyncio.Task[None] | None = None
        self._readers = 0
        self._is_polling = False
        self.has_read = self.has_left = False
        # Once the response is complete, servers report a disconnect although the customer has been served.
        self.is_complete = False

    async def _read(self) -> Message:
        self.has_read = True
        self._readers += 1
        try:
            message = await self._receive()
        finally:
            self._readers -= 1
        if message.get("type") in _DISCONNECTS and not self.is_complete:
            self.has_left = True
        return message

    def _has_space(self) -> bool:
        size = sum(len(one.get("body") or b"") for one in self._early)
        return len(self._early) < _MAX_EARLY_MESSAGES and size < _MAX_EARLY_BYTES

    async def _read_early(self) -> None:
        while self._is_polling and not (self.has_left or self._readers) and self._has_space():
            self._early.append(await self._read())
        self._reader = None

    async def poll(self) -> None:
        """Reads the messages that the server already has. A cancellation takes effect afterward."""
        if self.has_left or self.is_complete:
            return
        self._is_polling = True
        # Not every server lets a read be canceled, so one that has to wait becomes the application's next.
        if self._reader is None and not self._readers:
            self._reader = asyncio.create_task(self._read_early())
        cancellation = None
        for _ in range(_POLL_TURNS):
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError as error:
                cancellation = error
        self._is_polling = False
        if cancellation is not None:
            raise cancellation

    async def receive(self) -> Message:
        while not self._early and (reader := self._reader) is not None:
            if reader.done():
                self._reader = None
                reader.result()
            else:
                await asyncio.wait([reader])
        return self._early.popleft() if self._early else await self._read()

    def close(self) -> None:
        self.is_complete = True
        reader, self._reader = self._reader, None
        if reader is not None and not reader.cancel() and not reader.cancelled():
            # The application has not asked for the message that could not be read.
            reader.exception()


class Exchange:
    """One request, as it passes one layer of an application. `run` the next layer with its `receive` and `send`."""

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._scope, self._send = scope, send
        self.bills: list[Bill] = []
        # These end with the response, although the application may go on with background tasks.
        self.permits: list[Permit] = []
        # Whether the customer has got an error, so that a handler which starts now can serve nobody.
        self.has_failed = False
        # Whether a limiter has answered in place of the application.
        self.is_rejected = False
        self._is_whole = False
        self._start: Message | None = None
        self._is_outermost = not is_watched(scope)
        self._inbox: _Inbox = _Inbox(receive) if self._is_outermost else scope[EXCHANGE]._inbox
        self.receive: Receive = self._inbox.receive if self._is_outermost else receive
        if self._is_outermost:
            scope[EXCHANGE] = self

    def follow(self, bill: Bill) -> None:
        """Takes the bill of this layer's own limiter. The outermost exchange has every bill anyway."""
        if not self._is_outermost:
            self.bills.append(bill)
            bill.is_running = True

    def has_left(self) -> bool:
        """Returns whether the server has reported a disconnect."""
        return self._inbox.has_left

    async def poll(self) -> None:
        """Brings `has_left` up to date."""
        await self._inbox.poll()

    def _awaits_continue(self) -> bool:
        """Returns whether a read would invite the customer to send a body that nobody has asked for."""
        return not self._inbox.has_read and any(name == b"expect" for name, _ in self._scope.get("headers", ()))

    async def _respond(self, status: int) -> None:
        free = []
        for bill in self.bills:
            cause = FAILED if self._is_outermost and bill.is_running else bill.raised
            bill.is_running = False
            counted = cause if self.has_failed and cause is not None and bill.is_free(cause) else status
            if bill.is_free(counted):
                free.append(bill.respond(counted))
        if not free:
            return
        try:
            if not self._awaits_continue():
                await self.poll()
        finally:
            await _finish_all(free)

    async def fail(self, bills: list[Bill], error: BaseException | None) -> None:
        """Reports a failure to `bills`."""
        if isinstance(error, GeneratorExit) or not any(bill.is_free(FAILED) for bill in bills):
            return
        try:
            if isinstance(error, asyncio.CancelledError) or not self._awaits_continue():
                await self.poll()
        finally:
            await _finish_all([bill.fail(error) for bill in bills])

    async def send(self, message: Message) -> None:
        kind = message["type"]
        if self._start is None and (status := message.get("status") or HANDSHAKE_STATUSES.get(kind)):
            # Headers may be any iterable, and are read more than once.
            if not isinstance(message.get("headers") or [], list):
                message = {**message, "headers": list(message["headers"])}
            self._start = message
            if self.is_rejected and "status" in message:
                message = {**message, "headers": encoded(uncached(decoded(message)))}
            self.has_failed = status >= 400
            if self.bills:
                await self._respond(status)
            if kind in HANDSHAKE_STATUSES or status in (204, 304) or self._scope.get("method") == "HEAD":
                _keep(self.bills)
        elif kind in _FILES or (kind in _BODIES and message.get("body")):
            _keep(self.bills)
        if kind in _BODIES and not message.get("more_body"):
            self._is_whole = True
            for permit in self.permits:
                permit.discard()
            self._inbox.is_complete |= self._is_outermost
            # Starlette's BaseHTTPMiddleware ends a failed stream like this, and raises its exception afterward.
            if not (self.bills and "more_body" in message and self._start and _is_stream(self._start)):
                _keep(self.bills)
        try:
            await self._send(message)
        except OSError:
            self._inbox.has_left |= self._is_outermost
            raise

    async def run(self, work: Awaitable[None]) -> None:
        """Awaits `work`, and ends the bills that are then still open."""
        if self._is_outermost:
            _running[self] = threading.get_ident()
        try:
            await work
        except BaseException as error:
            self.has_failed = True
            await self.fail(self.bills, error)
            raise
        else:
            if self.bills and not self._is_whole:
                await self.fail(self.bills, None)
        finally:
            _keep(self.bills)
            if self._is_outermost:
                del _running[self]
                self._inbox.close()
                if self._is_whole:
                    self._leave_server()

    def _leave_server(self) -> None:
        """Drops what refers to the scope, which refers to this. Otherwise only the garbage collector would free a request."""
        self._scope, self._send, self._inbox._receive = {}, _send_too_late, _receive_too_late


async def _send_too_late(message: Message) -> None:
    raise RuntimeError(f"cannot send {message['type']}, because the response is complete")


async def _receive_too_late() -> Message:
    return {"type": "http.disconnect"}


def is_watched(scope: Scope) -> bool:
    """Returns whether the request is within an `Exchange`."""
    outer: Exchange | None = scope.get(EXCHANGE)
    return outer is not None and not outer._inbox.is_complete


def _is_stream(start: Message) -> bool:
    return all(name.lower() != b"content-length" for name, _ in start.get("headers") or ())


def _keep(bills: list[Bill]) -> None:
    while bills:
        bills.pop().keep()


async def _finish_all(endings: list[Steps[None]]) -> None:
    """Runs each ending, even if the wait for an earlier one is canceled."""
    if endings:
        try:
            await finish_steps(endings[0])
        finally:
            await _finish_all(endings[1:])


async def _cancel_running() -> None:
    """Refunds the requests that have outlasted a server's grace period. uvicorn exits without waiting for them."""
    thread = threading.get_ident()
    exchanges = [one for one, its_thread in _running.copy().items() if its_thread == thread and one.bills]
    if not exchanges:
        return
    bills = [bill for one in exchanges for bill in one.bills]
    deadline = time.monotonic() + _SHUTDOWN_TIMEOUT_SECONDS
    endings = [asyncio.create_task(one.fail(one.bills, asyncio.CancelledError())) for one in exchanges]
    await asyncio.wait(endings, timeout=_SHUTDOWN_TIMEOUT_SECONDS)
    # The tasks of canceled requests wait for the refunds that they have started.
    while any(bill.is_refunding for bill in bills) and time.monotonic() < deadline:
        await asyncio.sleep(_SHUTDOWN_INTERVAL_SECONDS)


def watching_shutdown(receive: Receive) -> Receive:
    """Returns a lifespan's `receive` that ends the bills of running requests before it reports a shutdown."""

    async def receive_and_cancel() -> Message:
        message = await receive()
        if message["type"] == "lifespan.shutdown":
            await _cancel_running()
        return message

    return receive_and_cancel


async def watch(app: App, scope: Scope, receive: Receive, send: Send) -> None:
    """Runs `app` within an `Exchange`."""
    if scope["type"] not in ("http", "websocket"):
        return await app(scope, watching_shutdown(receive), send)
    exchange = Exchange(scope, receive, send)
    await exchange.run(app(scope, exchange.receive, exchange.send))
