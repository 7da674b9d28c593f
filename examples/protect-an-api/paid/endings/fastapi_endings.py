"""The FastAPI application, with ways to fail."""

import asyncio
from typing import Annotated, Any

import fastapi_app
from fastapi import Depends, HTTPException, Request, Response
from fastapi.responses import StreamingResponse
from fastapi_app import bill, limiter
from gate import chunks, steps_of
from quorate import Decision
from quorate.fastapi import RateLimit

bare = RateLimit(
    limiter,
    "monthly",
    key=lambda request: request.headers["authorization"].removeprefix("Bearer token-"),
    cost=lambda request: int(request.headers.get("x-cost", "1")),
    request_id=lambda request: request.headers.get("idempotency-key"),
)


async def play(request: Request, decision: Decision) -> Response:
    steps = steps_of((await request.json())["topic"])
    while (step := await asyncio.to_thread(next, steps, "raise")) != "raise":
        if step == "await hang-up":
            assert (await request.receive())["type"] == "http.disconnect"
        elif step == "refund":
            if not decision.replayed:
                await limiter.refund(decision)
        elif step == "keep":
            decision.keep_charge()
        elif step == "cancel":
            work = asyncio.create_task(asyncio.Event().wait())
            work.cancel()
            await work
        elif step == "time out":
            request.scope["timeouts"].append(request.scope["task"].cancel())
            await asyncio.Event().wait()
        elif step == "stream":
            return StreamingResponse(chunks(steps))
        elif step.startswith("raise "):
            raise HTTPException(int(step.removeprefix("raise ")))
        else:
            return Response(status_code=int(step))
    raise RuntimeError("the handler has failed")


@fastapi_app.app.post("/endings")
async def billed_route(request: Request, decision: Annotated[Decision, Depends(bill)]) -> Response:
    return await play(request, decision)


@fastapi_app.app.post("/bare")
async def bare_route(request: Request, decision: Annotated[Decision, Depends(bare)]) -> Response:
    return await play(request, decision)


async def app(scope: Any, receive: Any, send: Any) -> None:
    """Acts like `asyncio.timeout`, which Python 3.10 lacks."""
    scope["task"], scope["timeouts"] = asyncio.current_task(), []
    try:
        await fastapi_app.app(scope, receive, send)
    except asyncio.CancelledError:
        if not scope["timeouts"]:
            raise
        await Response(status_code=504)(scope, receive, send)
