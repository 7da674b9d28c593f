"""The ways to make a call: by plain HTTP, by the command line, or in a process that has a client.

A call is a step of `scenarios.toml` with its `policy`, `key` and defaults. A driver process reads one call per line as
JSON, runs them concurrently, and prints each answer as a line with the call's `tag`.

"serve" sends a request through middleware, which `also` may give further limits. Its handler takes `work_ms`, and if it
`fails`, refunds the request and answers 502. Since a canceled call has no answer, the handler prints lines of its own:
`handler_serves` is true when it starts, and false before it refunds.
"""

import asyncio
import contextlib
import itertools
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from .cluster import HERE, HOST, Cluster, Json, attempts, post

Driver = Callable[[Json], Awaitable[Json]]


class ProcessDriver:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.tags = itertools.count()
        self.answers: dict[int, asyncio.Future[Json]] = {}
        self.calls: dict[int, Json] = {}
        self.reader = asyncio.create_task(self.read())

    async def read(self) -> Json:
        """Delivers answers until the process exits. Returns the answer to all other calls."""
        assert self.process.stdout
        async for line in self.process.stdout:
            answer = json.loads(line)
            tag = answer.pop("tag")
            if "handler_serves" in answer:
                self.calls[tag] |= answer
            else:
                self.answers.pop(tag).set_result(answer)
        return {"error": "the driver has exited"}

    async def __call__(self, call: Json) -> Json:
        """Returns the answer. A handler's latest `handler_serves` is added to `call`, even afterward."""
        assert self.process.stdin
        tag = next(self.tags)
        self.calls[tag] = call
        answer = self.answers[tag] = asyncio.Future()
        self.process.stdin.write(json.dumps(call | {"tag": tag}).encode() + b"\n")
        await asyncio.wait([answer, self.reader], return_when=asyncio.FIRST_COMPLETED)
        return answer.result() if answer.done() else self.reader.result()


class FakeDriver(ProcessDriver):
    """The Rust client on a `FakeCluster`, which has the same faults as the real cluster."""

    @contextlib.asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        await self({"fake": "pause"})
        try:
            yield
        finally:
            await self({"fake": "resume"})

    async def kill_leader(self) -> None:
        await self({"fake": "kill_leader"})

    async def total(self, policy: str, key: str) -> int | None:
        return (await self({"fake": "total", "policy": policy, "key": key})).get("total")


class HttpDriver:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        # The members that name the latest grant of each key.
        self.grants: dict[str, Json] = {}

    async def __call__(self, call: Json) -> Json:
        port = self.cluster.default_gateway if call.get("defaults") else self.cluster.patient_gateway
        body = self.body(call)
        seconds = call["cancel_ms" if "cancel_ms" in call else "timeout_ms"] / 1000
        try:
            answer = await asyncio.wait_for(post_with_retries(port, call["do"], body), seconds)
        except TimeoutError:
            return {"error": "canceled" if "cancel_ms" in call else "unavailable", "may_have_charged": True}
        if answer.get("allowed"):
            self.grants[call["key"]] = {"handle": answer["handle"]} if "handle" in answer else {"check": body}
        return first_limit(answer) | answer | {"error": answer.get("code"), "can_retry": "retry_after_ms" in answer}

    def body(self, call: Json) -> Json:
        if call["do"] == "refund":
            return self.grants[call["key"]]
        if call["do"] == "settle":
            return self.grants[call["key"]] | {"actual": {call["policy"]: call["units"]}}
        members = {name: name for name in ("policy", "key", "retry", "request_ttl_ms", "ttl_ms", "refundable")}
        members |= {"id": "request_id", "units": "units" if call["do"] == "adjust" else "cost"}
        return {member: call[name] for name, member in members.items() if name in call}


class CliDriver:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.handles: dict[str, str] = {}

    async def __call__(self, call: Json) -> Json:
        code, output = await self.cluster.cli(call["do"], *self.arguments(call))
        if code not in (0, 8):
            return {"error": "unavailable" if code in (3, 5) else "failed", "may_have_charged": True, "detail": output}
        answer: Json = json.loads(output)
        if "handle" in answer:
            self.handles[call["key"]] = answer["handle"]
        return first_limit(answer) | answer | {"allowed": code == 0, "can_retry": "retry_after_us" in answer}

    def arguments(self, call: Json) -> list[str]:
        policy, key, units = call["policy"], call["key"], call["units"]
        if call["do"] == "refund":
            return [self.handles[key]]
        if call["do"] == "settle":
            return [self.handles[key], f"{policy}={units}"]
        flags = {
            "id": "--request-id={}",
            "retry": "--retry",
            "request_ttl_ms": "--request-ttl={}ms",
            "ttl_ms": "--ttl={}ms",
        }
        flags["units"] = "{}" if call["do"] == "adjust" else "--cost={}"
        return [policy, key, *(flag.format(call[name]) for name, flag in flags.items() if name in call)]


async def start_libraries(cluster: Cluster) -> dict[str, ProcessDriver]:
    urls = [f"http://{HOST}:{port}" for port in (cluster.patient_gateway, cluster.default_gateway)]
    commands: dict[str, list[str | Path]] = {
        "rust": [cluster.binaries / "scenario-driver"],
        "python": [sys.executable, "-B", HERE / "driver.py"],
        "node": ["node", HERE / "driver.js", *urls],
    }
    return {name: ProcessDriver(await cluster.spawn(name, *command, piped=True)) for name, command in commands.items()}


async def post_with_retries(port: int, route: str, body: Json) -> Json:
    """Repeats a call after a 503 if that is safe, as the API asks its callers to."""
    async for _ in attempts():
        answer = await post(port, route, body)
        if answer.get("code") != "unavailable":
            break
        if "request_id" in body:
            body = body | {"retry": True}
        elif answer["may_have_charged"] and route not in ("settle", "refund"):
            break
    return answer


def first_limit(answer: Json) -> Json:
    return next(iter(answer.get("limits", [])), {})
