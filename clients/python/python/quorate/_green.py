"""Waits for native calls under gevent and eventlet, where blocking the thread would stop every other greenlet."""

import importlib
import itertools
import os
import sys
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar, cast

from ._native import Call, Poller

T = TypeVar("T")


class _Library(NamedTuple):
    """The parts of gevent or eventlet that waiting needs."""

    get_hub: Callable[[], object]
    spawn: Callable[[Callable[[], None]], object]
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

    return _Library(gevent.get_hub, gevent.spawn, importlib.import_module("gevent.socket").wait_read, event)


def _eventlet(eventlet: Any) -> _Library | None:
    is_green = isinstance(eventlet.getcurrent(), eventlet.greenthread.GreenThread)
    if not (is_green or eventlet.patcher.is_monkey_patched("socket")):
        return None

    def event() -> tuple[Callable[[], object], Callable[[], object]]:
        one = eventlet.event.Event()
        return one.wait, one.send

    hubs = eventlet.hubs
    return _Library(hubs.get_hub, eventlet.spawn_n, lambda fileno: hubs.trampoline(fileno, read=True), event)


class Waiters:
    """The greenlets of one hub that wait for calls. One more reads the poller while there are any."""

    def __init__(self, library: _Library) -> None:
        self._library, self._poller, self._tokens = library, Poller(), itertools.count()
        self._wakers: dict[int, Callable[[], object]] = {}
        self._is_reading = False
        self._pid = os.getpid()

    def _read(self) -> None:
        try:
            while self._wakers:
                self._library.wait_read(self._poller.fileno())
                # A child inherits this greenlet, and must leave the socket to its parent.
                if self._pid != os.getpid():
                    return
                for token in self._poller.take():
                    if wake := self._wakers.pop(token, None):
                        wake()
        finally:
            self._is_reading = False

    def wait(self, call: Call[T]) -> T:
        """Lets other greenlets run until the call ends. Killing this one, or its timeout, cancels the call."""
        token = next(self._tokens)
        try:
            while (result := call.poll(self._poller, token)) is self._poller:
                wait, self._wakers[token] = self._library.event()
                if not self._is_reading:
                    self._is_reading = True
                    self._library.spawn(self._read)
                wait()
        except BaseException:
            self._wakers.pop(token, None)
            call.cancel()
            raise
        return cast("T", result)


_waiters: weakref.WeakKeyDictionary[object, Waiters] = weakref.WeakKeyDictionary()
os.register_at_fork(after_in_child=_waiters.clear)


def current_waiters() -> Waiters | None:
    """Returns the waiters of the caller's hub, or None unless the caller is a greenlet that can yield to one."""
    gevent, eventlet = sys.modules.get("gevent"), sys.modules.get("eventlet")
    library = (_gevent(gevent) if gevent else None) or (_eventlet(eventlet) if eventlet else None)
    if library is None:
        return None
    hub = library.get_hub()
    # The hub runs callbacks itself, and they cannot yield.
    if getattr(hub, "greenlet", hub) is sys.modules["greenlet"].getcurrent():
        return None
    return _waiters.get(hub) or _waiters.setdefault(hub, Waiters(library))
