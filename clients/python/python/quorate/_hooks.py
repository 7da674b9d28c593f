"""Puts an `Exchange` around the applications of Starlette and of Django's ASGI handler.

These frameworks show a dependency or a middleware neither the response that leaves nor a disconnect, and have no hook
for that. So a limiter wraps their methods, once for the process.
"""

import functools
import importlib
from typing import Any

from ._exchange import Receive, Scope, Send, watch, watching_shutdown


@functools.cache
def watch_starlette() -> None:
    """Affects applications that have not started yet. The exchange lies around all of their own middleware."""
    outermost = importlib.import_module("starlette.middleware.errors").ServerErrorMiddleware
    initialize = outermost.__init__

    @functools.wraps(initialize)
    def initialize_watched(self: Any, *arguments: Any, **options: Any) -> None:
        initialize(self, *arguments, **options)
        self.app = _Watched(self.app)

    outermost.__init__ = initialize_watched


class _Watched:
    """ASGI middleware. Tools that walk a stack of middleware follow its `app`."""

    def __init__(self, app: Any) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await watch(self.app, scope, receive, send)


@functools.cache
def watch_django() -> None:
    """Affects requests that have not started yet."""
    handler = importlib.import_module("django.core.handlers.asgi").ASGIHandler
    handle = handler.handle

    @functools.wraps(handle)
    async def handle_watched(self: Any, scope: Scope, receive: Receive, send: Send) -> None:
        await watch(functools.partial(handle, self), scope, receive, send)

    call = handler.__call__

    @functools.wraps(call)
    async def call_with_lifespan(self: Any, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await _answer_lifespan(watching_shutdown(receive), send)
        else:
            await call(self, scope, receive, send)

    handler.handle, handler.__call__ = handle_watched, call_with_lifespan


async def _answer_lifespan(receive: Receive, send: Send) -> None:
    """Django refuses the lifespan protocol, without which a server leaves no time for refunds before it exits."""
    for _ in "startup", "shutdown":
        message = await receive()
        await send({"type": f"{message['type']}.complete"})
