"""Three nodes, two gateways, and their faults."""

import asyncio
import contextlib
import json
import os
import signal
import time
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

HERE = Path(__file__).parent
HOST = "127.0.0.1"
# The seconds for anything that must succeed. Only a failure takes this long.
TIMEOUT = 60


async def attempts(interval: float = 0.1) -> AsyncIterator[None]:
    """Yields until `TIMEOUT` has passed."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        yield
        await asyncio.sleep(interval)


async def post(port: int, route: str, body: Json) -> Json:
    """Calls a gateway. Canceling it closes the connection."""
    reader, writer = await asyncio.open_connection(HOST, port)
    with contextlib.closing(writer):
        text = json.dumps(body)
        writer.write(f"POST /v1/{route} HTTP/1.0\r\nHost: {HOST}\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())
        head, _, content = (await reader.read()).partition(b"\r\n\r\n")
    return {**json.loads(content), "replayed": b"idempotent-replayed: true" in head.lower()}


class Cluster:
    def __init__(self, binaries: Path, directory: Path, first_port: int) -> None:
        self.binaries = binaries
        self.directory = directory
        self.addresses = [f"{HOST}:{first_port + number}" for number in range(3)]
        self.default_gateway = first_port + 3
        # This one waits for the cluster as long as its callers do.
        self.patient_gateway = first_port + 6
        self.environment = {
            name: os.environ[name] for name in ("PATH", "NODE_PATH", "PYTHONPATH") if name in os.environ
        }
        self.environment |= {"HOME": str(directory), "QUORATE_ENDPOINTS": ",".join(self.addresses)}
        self.nodes: dict[str, Process] = {}
        self.processes: list[Process] = []

    async def spawn(
        self, name: str, *command: str | Path, piped: bool = False, variables: dict[str, str] | None = None
    ) -> Process:
        """Starts a process that ends with the cluster."""
        with (self.directory / f"{name}.log").open("a") as log:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=PIPE,
                stdout=PIPE if piped else log,
                stderr=log,
                env=self.environment | (variables or {}),
            )
        self.processes.append(process)
        return process

    async def start_node(self, address: str) -> None:
        number = self.addresses.index(address)
        flags = [f"--data-dir={self.directory}/{number}", f"--listen={address}"]
        self.nodes[address] = await self.spawn(f"node-{number}", self.binaries / "quorated", *flags)

    async def start(self, shards: int = 1) -> None:
        for address in self.addresses:
            await self.start_node(address)
        await self.operate("cluster", "init", f"--nodes={','.join(self.addresses)}", f"--shards={shards}")
        await self.operate("policy", "apply", "-f", str(HERE / "policies.toml"))
        for port in self.default_gateway, self.patient_gateway:
            variables = {"QUORATE_GATEWAY_DEADLINE": f"{TIMEOUT}s"} if port == self.patient_gateway else {}
            for offset, prefix in enumerate(["", "GRPC_", "DEBUG_"]):
                variables |= {f"{prefix}HOST": HOST, f"{prefix}PORT": str(port + offset)}
            await self.spawn(f"gateway-{port}", self.binaries / "quorate-gateway", variables=variables)
        await self.await_service()

    async def stop(self) -> None:
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        await asyncio.gather(*(process.wait() for process in self.processes))

    async def cli(self, *arguments: str) -> tuple[int, str]:
        """Runs `quorate`. Returns its exit code, and its output or else its errors."""
        command = [str(self.binaries / "quorate"), "--output=json", f"--timeout={TIMEOUT}s", *arguments]
        process = await asyncio.create_subprocess_exec(
            *command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, env=self.environment
        )
        self.processes.append(process)
        output, errors = await process.communicate()
        return await process.wait(), (output or errors).decode()

    async def operate(self, *arguments: str) -> None:
        """Repeats a command until it succeeds."""
        async for _ in attempts():
            code, output = await self.cli(*arguments)
            if code == 0:
                return
        raise TimeoutError(f"quorate {' '.join(arguments)}: {output}")

    async def await_service(self, key: str = "probe") -> None:
        """Waits until the key's shard commits a call through each gateway."""
        probe = {"policy": "requests", "key": key}
        async for _ in attempts():
            with contextlib.suppress(ConnectionError):
                answers = [await post(port, "check", probe) for port in (self.default_gateway, self.patient_gateway)]
                if all(answer.get("allowed") for answer in answers):
                    return
        raise TimeoutError("the cluster does not serve")

    async def total(self, policy: str, key: str) -> int | None:
        """Returns the key's recorded usage, unless the cluster gives no answer."""
        answer = await post(self.patient_gateway, "usage/get", {"policy": policy, "key": key})
        return sum(window["used"] for window in answer["usage"]) if "usage" in answer else None

    async def leader(self, shard: int = 0) -> str:
        """Returns the address of a shard's leader."""
        async for _ in attempts():
            code, output = await self.cli("cluster", "status")
            # After a pause, the status may well report a problem.
            if code in (0, 9):
                status = json.loads(output)
                for node in status["nodes"]:
                    if node["id"] == status["shards"][shard].get("leader"):
                        return str(node["address"])
        raise TimeoutError("the shard has no leader")

    @contextlib.asynccontextmanager
    async def paused(self, *addresses: str) -> AsyncIterator[None]:
        """Stops the given nodes, or all."""
        nodes = [self.nodes[address] for address in addresses or self.addresses]
        for node in nodes:
            node.send_signal(signal.SIGSTOP)
        for node in nodes:
            # A signal takes effect only when the process is next scheduled.
            await asyncio.to_thread(os.waitid, os.P_PID, node.pid, os.WSTOPPED)
        try:
            yield
        finally:
            for node in nodes:
                node.send_signal(signal.SIGCONT)

    def print_logs(self) -> None:
        for log in sorted(self.directory.glob("*.log")):
            print(f"---- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
