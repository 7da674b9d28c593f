"""Makes the calls of the scenarios through the Python package. `drivers.py` describes the protocol."""

import asyncio
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import quorate
from quorate import asgi, wsgi

Json = dict[str, Any]

# The timeout of middleware that does not use the defaults.
PATIENT_TIMEOUT = 1.5
# The status of a handler that fails.
FAILED = 502
# Enough that no call waits for a thread during an outage.
THREADS = 256


def describe(decision: quorate.Decision) -> Json:
    answer = {name: getattr(decision, name) for name in ("allowed", "degraded", "used", "replayed", "ended")}
    stays_charged = decision.limits[0].stays_charged if decision.ended else None
    return answer | {"can_retry": decision.retry_after is not None, "stays_charged": stays_charged}


def report(call: Json, *, is_served: bool) -> None:
    emit({"tag": call["tag"], "handler_serves": is_served})


def emit(line: Json) -> None:
    # One write keeps the lines of different threads apart.
    os.write(sys.stdout.fileno(), f"{json.dumps(line)}\n".encode())


def settings(call: Json) -> Json:
    """Returns the arguments of the middleware for one request."""
    return {
        "policy": call["policy"],
        "key": lambda _: call["key"],
        "also": [quorate.Limit(limit["policy"], limit["key"]) for limit in call.get("also", [])],
        "request_id": lambda _: call.get("id"),
        "refund_on": [FAILED],
        "timeout": None if call.get("defaults") else PATIENT_TIMEOUT,
    }


def conclude(call: Json) -> int:
    """Returns the status of a handler that has done its work."""
    if not call.get("fails"):
        return 200
    report(call, is_served=False)
    return FAILED


def serve_wsgi(client: quorate.Client, call: Json) -> Json:
    answer: Json = {}

    def handle(_: wsgi.Environ, start_response: wsgi.StartResponse) -> list[bytes]:
        report(call, is_served=True)
        time.sleep(call.get("work_ms", 0) / 1000)
        start_response(f"{conclude(call)} Handled", [])
        return []

    def start_response(status: str, headers: list[tuple[str, str]]) -> None:
        answer.update(status=int(status[:3]), retry_after=dict(headers).get("retry-after"))

    environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/"}
    list(wsgi.RateLimitMiddleware(handle, client, **settings(call))(environ, start_response))
    return answer


async def serve_asgi(client: quorate.Client, call: Json) -> Json:
    """Acts as a server that reports a hang-up and then cancels the request. A cancellation alone is a timeout."""
    answer: Json = {}
    has_left = asyncio.Event()
    unread: list[asgi.Message] = [{"type": "http.request"}]

    async def handle(_: asgi.Scope, __: asgi.Receive, send: asgi.Send) -> None:
        report(call, is_served=True)
        await asyncio.sleep(call.get("work_ms", 0) / 1000)
        await send({"type": "http.response.start", "status": conclude(call)})
        await send({"type": "http.response.body"})

    async def receive() -> asgi.Message:
        if unread:
            return unread.pop()
        await has_left.wait()
        return {"type": "http.disconnect"}

    async def send(message: asgi.Message) -> None:
        if message["type"] == "http.response.start":
            retry_after = dict(message["headers"]).get(b"retry-after")
            answer.update(status=message["status"], retry_after=retry_after and retry_after.decode())

    middleware = asgi.RateLimitMiddleware(handle, client, **settings(call))
    request = asyncio.create_task(middleware({"type": "http", "path": "/"}, receive, send))
    try:
        await asyncio.shield(request)
    finally:
        has_left.set()
        request.cancel()
    return answer


class Driver:
    def __init__(self) -> None:
        self.client = quorate.AsyncClient()
        self.patient_client = quorate.Client(timeout=PATIENT_TIMEOUT)
        self.default_client = quorate.Client()
        # The latest grant of each key.
        self.checks: dict[str, quorate.Decision] = {}
        self.reservations: dict[str, quorate.AsyncReservation] = {}

    async def respond(self, call: Json) -> None:
        task = asyncio.create_task(self.make(call))
        if "cancel_ms" in call:
            if call["cancel_ms"]:
                await asyncio.sleep(call["cancel_ms"] / 1000)
            task.cancel()
        try:
            answer = await task
        except asyncio.CancelledError:
            answer = {"error": "canceled"}
        except quorate.Error as error:
            kind = "unavailable" if isinstance(error, quorate.UnavailableError) else error.kind
            answer = {"error": kind, "may_have_charged": error.may_have_charged, "detail": str(error)}
        emit(answer | {"tag": call["tag"]})

    async def make(self, call: Json) -> Json:
        def seconds(*names: str) -> Json:
            return {name: call[f"{name}_ms"] / 1000 for name in names if f"{name}_ms" in call}

        policy, key, units = call["policy"], call["key"], call["units"]
        keyed: Json = {"request_id": call.get("id"), "retry": call.get("retry", False), **seconds("request_ttl")}
        timeout = seconds("timeout")
        match call["do"]:
            case "check" if call.get("defaults"):
                return describe(await asyncio.to_thread(self.default_client.check, policy, key, units, **keyed))
            case "check":
                if decision := await self.client.check(policy, key, units, **keyed, **timeout):
                    self.checks[key] = decision
                return describe(decision)
            case "acquire":
                return describe(await self.client.acquire(policy, key, units, **keyed, **seconds("wait")))
            case "reserve":
                if held := await self.client.reserve(policy, key, units, **keyed, **timeout, **seconds("ttl", "wait")):
                    self.reservations[key] = held
                return describe(held.decision)
            case "adjust":
                adjusted = await self.client.adjust(policy, key, units, **keyed, **timeout)
                return {"used": adjusted.used, "replayed": adjusted.replayed}
            case "settle":
                return {"changed": int(await self.reservations[key].settle({policy: units}, **timeout))}
            case "refund" if key in self.reservations:
                return {"changed": await self.reservations[key].refund(**timeout)}
            case "refund":
                return {"changed": await self.client.refund(self.checks[key], **timeout)}
            case "serve":
                client = self.default_client if call.get("defaults") else self.patient_client
                # A thread cannot be canceled.
                if "cancel_ms" in call:
                    return await serve_asgi(client, call)
                return await asyncio.to_thread(serve_wsgi, client, call)
        raise ValueError(f"unknown call {call}")


async def main() -> None:
    driver = Driver()
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with asyncio.TaskGroup() as calls:
        async for line in lines:
            calls.create_task(driver.respond(json.loads(line)))


if __name__ == "__main__":
    asyncio.run(main())
