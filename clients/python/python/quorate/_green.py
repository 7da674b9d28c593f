"""Waits for native calls under gevent and eventlet, where blocking the thread would stop every other greenlet."""

import importlib
import itertools
import os
import sys
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar, cast

from ._errors import Error
from ._fairness import should_yield
from ._native import Call, Poller

T = TypeVar("T")


class _Library(NamedTuple):
    """The parts of gevent or eventlet that waiting needs."""

    # Returns this thread's hub, or None. It creates none, because a hub keeps its files open after its thread has ended.
    get_hub: Callable[[], object]
    spawn: Callable[[Callable[[], None]], Any]
    sleep: Callable[[float], object]
    wait_read: Callable[[int], object]
    # Returns a function that waits for an event, and one that sets it.
    event: Callable[[], tuple[Callable[[], object], Callable[[], object]]]


def _gevent(gevent: Any) -> _Library | None:
    monkey = sys.modules.get("gevent.monkey")
    if not (isinstance(gevent.getcurrent(), gevent.Greenlet) or (monkey and monkey.is_module_patched("socket"))):
        return None

    def event() -> tuple[Callable[[], object], Callable[[], object]]:
        one = importlib.import_module("gevent.event").Event()
        return one.wait, one.set

    get_hub = getattr(sys.modules.get("gevent._hub_local"), "get_hub_if_exists", gevent.get_hub)
    return _Library(get_hub, gevent.spawn, gevent.sleep, importlib.import_module("gevent.socket").wait_read, event)


def _eventlet(eventlet: Any) -> _Library | None:
    is_green = isinstance(eventlet.getcurrent(), eventlet.greenthread.GreenThread)
    if not (is_green or eventlet.patcher.is_monkey_patched("socket")):
        return None

    def event() -> tuple[Callable[[], object], Callable[[], object]]:
        one = eventlet.event.Event()
        return one.wait, one.send

    hubs = eventlet.hubs

    def get_hub() -> object:
        return getattr(hubs._threadlocal, "hub", None) if hasattr(hubs, "_threadlocal") else hubs.get_hub()

    return _Library(get_hub, eventlet.spawn, eventlet.sleep, lambda fileno: hubs.trampoline(fileno, read=True), event)


class Waiters:
    """The greenlets of one hub that wait for calls. One more reads the poller while there are any."""

    def __init__(self, library: _Library) -> None:
        self._library, self._tokens = library, itertools.count()
        self._wakers: dict[int, Callable[[], object]] = {}
        self._open_poller: Poller | None = None
        self._reader: Any = None
        self._pid = os.getpid()

    @property
    def _poller(self) -> Poller:
        if self._open_poller is None:
            self._open_poller = Poller()
        return self._open_poller

    def _read(self) -> None:
        while self._wakers:
            self._library.wait_read(self._poller.fileno())
            # A child inherits this greenlet, and must leave the socket to its parent.
            if self._pid != os.getpid():
                return
            for token in self._poller.take():
                if wake := self._wakers.pop(token, None):
                    wake()

    def _leave(self, token: int) -> None:
        """Removes a waiter that ends with an exception. After the last one, nothing would wake the reader."""
        self._wakers.pop(token, None)
        if self._reader is not None and not self._wakers:
            reader, self._reader = self._reader, None
            reader.kill()
            # The hub may keep the exception, whose traceback keeps this object.
            if self._reader is None:
                self._open_poller = None

    def wait(self, call: Call[T]) -> T:
        """Lets other greenlets run until the call ends. Killing this one, or its timeout, cancels the call."""
        token = next(self._tokens)
        wait = None
        try:
            while (result := call.poll(self._poller, token)) is self._poller:
                del result  # A traceback would keep the poller open.
                wait, self._wakers[token] = self._library.event()
                if self._reader is None or self._reader.dead:
                    self._reader = self._library.spawn(self._read)
                wait()
        except BaseException as error:
            call.cancel()
            self._leave(token)
            if wait is None and isinstance(error, Error):
                self._library.sleep(0)
            raise
        if wait is None and should_yield(result):
            self._library.sleep(0)
        return cast("T", result)


# A hub can outlive its thread, so a poller stays open only while it is in use, or is among the latest few.
_IDLE_POLLERS = 2
_waiters: weakref.WeakValueDictionary[object, Waiters] = weakref.WeakValueDictionary()
_latest: deque[Waiters] = deque(maxlen=_IDLE_POLLERS)
os.register_at_fork(after_in_child=_waiters.clear)


def current_waiters() -> Waiters | None:
    """Returns the waiters of the caller's hub, or None unless the caller is a greenlet that can yield to one."""
    gevent, eventlet = sys.modules.get("gevent"), sys.modules.get("eventlet")
    library = (_gevent(gevent) if gevent else None) or (_eventlet(eventlet) if eventlet else None)
    if library is None:
        return None
    hub = library.get_hub()
    # Without a hub there are no other greenlets. A hub runs callbacks itself, and they cannot yield.
    if hub is None or getattr(hub, "greenlet", hub) is sys.modules["greenlet"].getcurrent():
        return None
    waiters = _waiters.get(hub)
    if waiters is None:
        waiters = _waiters[hub] = Waiters(library)
        _latest.append(waiters)
    return waiters
