"""Makes the calls of the scenarios through the Python package. `drivers.py` describes the protocol."""

import asyncio
import json
import sys
from typing import Any

import quorate
from quorate.wsgi import Environ, RateLimitMiddleware, StartResponse

Json = dict[str, Any]


def describe(decision: quorate.Decision) -> Json:
    answer = {name: getattr(decision, name) for name in ("allowed", "degraded", "used", "replayed", "ended")}
    stays_charged = decision.limits[0].stays_charged if decision.ended else None
    return answer | {"can_retry": decision.retry_after is not None, "stays_charged": stays_charged}


def application(environ: Environ, start_response: StartResponse) -> list[bytes]:
    start_response("200 OK", [])
    return []


class Driver:
    def __init__(self) -> None:
        self.client = quorate.AsyncClient()
        self.patient_client = quorate.Client(timeout=1.5)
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
        print(json.dumps(answer | {"tag": call["tag"]}), flush=True)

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
                return {"status": await asyncio.to_thread(self.serve, client, policy, key)}
        raise ValueError(f"unknown call {call}")

    def serve(self, client: quorate.Client, policy: str, key: str) -> int:
        """Sends one request through the middleware, and returns its status."""
        statuses: list[str] = []
        middleware = RateLimitMiddleware(application, client, policy, key=lambda _: key)
        list(middleware({"REQUEST_METHOD": "GET"}, lambda status, *_: statuses.append(status)))
        return int(statuses[0][:3])


async def main() -> None:
    driver = Driver()
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with asyncio.TaskGroup() as calls:
        async for line in lines:
            calls.create_task(driver.respond(json.loads(line)))


if __name__ == "__main__":
    asyncio.run(main())
