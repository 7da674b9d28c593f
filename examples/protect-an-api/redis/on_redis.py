"""The recipe's three limits on Redis, for FastAPI."""

import os
from collections.abc import Awaitable, Callable
from typing import Annotated, Any

from fastapi import Depends, HTTPException, Request, Response
from redis.asyncio import Redis
from slowapi import Limiter
from slowapi.util import get_remote_address

PORT = int(os.environ["REDIS_PORT"])
HEADERS = ["x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset"]

Function = Callable[..., Awaitable[Any]]


def remember_user(get_user: Function) -> Function:
    """Returns a dependency that leaves the user where SlowAPI's key function finds it."""

    async def dependency(request: Request, user: Annotated[int, Depends(get_user)]) -> None:
        request.state.user = user

    return dependency


def slowapi(route: Function) -> Function:
    limiter = Limiter(get_remote_address, storage_uri=f"redis://127.0.0.1:{PORT}")
    limits: list[Callable[[Function], Function]] = [
        limiter.limit("1000000/second", key_func=lambda: "everyone"),
        limiter.limit("300/minute"),
        limiter.limit("60/minute", key_func=lambda request: str(request.state.user)),
    ]
    for limit in limits:
        route = limit(route)
    return route


def script(get_user: Function) -> Function:
    """Returns a dependency that checks all limits in one round trip."""
    run = Redis(host="127.0.0.1", port=PORT).register_script(os.environ["SCRIPT"])
    arguments = os.environ["SCRIPT_ARGUMENTS"].split()

    async def dependency(request: Request, response: Response, user: Annotated[int, Depends(get_user)]) -> None:
        allowed, *figures = await run([f"user:{user}", f"address:{get_remote_address(request)}", "global"], arguments)
        if not allowed:
            raise HTTPException(429)
        response.headers.update(dict(zip(HEADERS, map(str, figures))))

    return dependency
