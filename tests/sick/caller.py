"""Sends HTTP calls at a fixed rate, whether or not earlier ones were answered.

One thread serves all connections and reuses them, so that the caller leaves the CPU to the servers.
"""

import re
import selectors
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass

CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)


@dataclass(frozen=True)
class Workload:
    """The calls to send. One is served if its answer has status 200 and contains `expected`."""

    address: tuple[str, int]
    path: str
    next_body: Callable[[], str]
    expected: bytes

    def next_request(self) -> bytes:
        body = self.next_body()
        head = f"POST {self.path} HTTP/1.1\r\nHost: {self.address[0]}\r\nContent-Length: {len(body)}"
        return f"{head}\r\n\r\n{body}".encode()


@dataclass(frozen=True)
class Sample:
    """A finished call. Times are seconds on the monotonic clock, and `error` is empty if the call was served."""

    sent: float
    finished: float
    error: str

    @property
    def latency(self) -> float:
        return self.finished - self.sent


@dataclass
class _Call:
    sent: float
    unsent: bytes
    response: bytes = b""


def _is_complete(response: bytes) -> bool:
    head, separator, body = response.partition(b"\r\n\r\n")
    if length := CONTENT_LENGTH.search(head):
        return bool(separator) and len(body) >= int(length[1])
    # Only the end of a chunked body of JSON has an empty line.
    return body.endswith(b"\r\n\r\n")


class Caller:
    """A pool of connections, which grows if all are busy. A call is never retried."""

    def __init__(self, workload: Workload, timeout: float) -> None:
        self._workload = workload
        self._timeout = timeout
        self._selector = selectors.DefaultSelector()
        self._idle: list[socket.socket] = []
        # The oldest call comes first.
        self._calls: dict[socket.socket, _Call] = {}
        self._samples: list[Sample] = []

    def run(self, rate: int, seconds: int) -> list[Sample]:
        """Sends `rate` calls a second, and waits for the last answer."""
        self._samples = []
        start = time.monotonic()
        for number in range(rate * seconds):
            due = start + number / rate
            while (wait := due - time.monotonic()) > 0:
                self._poll(wait)
            self._start_call()
        while self._calls:
            self._poll(self._timeout)
        return self._samples

    def _start_call(self) -> None:
        if self._idle:
            connection = self._idle.pop()
            self._selector.modify(connection, selectors.EVENT_WRITE, connection)
        else:
            connection = socket.socket()
            connection.setblocking(False)
            # A failure to connect is reported by `send`.
            connection.connect_ex(self._workload.address)
            self._selector.register(connection, selectors.EVENT_WRITE, connection)
        self._calls[connection] = _Call(time.monotonic(), self._workload.next_request())

    def _poll(self, wait: float) -> None:
        while self._calls:
            connection, oldest = next(iter(self._calls.items()))
            remaining = oldest.sent + self._timeout - time.monotonic()
            wait = min(wait, remaining)
            if remaining > 0:
                break
            self._finish(connection, "timeout")
            self._close(connection)
        for key, _ in self._selector.select(wait):
            connection = key.data
            if connection not in self._calls:
                # The server has closed an idle connection.
                self._idle.remove(connection)
                self._close(connection)
                continue
            try:
                self._advance(connection)
            except OSError:
                self._finish(connection, "connection")
                self._close(connection)

    def _advance(self, connection: socket.socket) -> None:
        call = self._calls[connection]
        if call.unsent:
            call.unsent = call.unsent[connection.send(call.unsent) :]
            if not call.unsent:
                self._selector.modify(connection, selectors.EVENT_READ, connection)
            return
        received = connection.recv(4096)
        if not received:
            raise ConnectionResetError
        call.response += received
        if _is_complete(call.response):
            self._finish(connection, self._error_of(call))
            self._idle.append(connection)

    def _error_of(self, call: _Call) -> str:
        status = call.response.split(maxsplit=2)[1].decode()
        if status != "200":
            return f"status {status}"
        if self._workload.expected not in call.response:
            return "unexpected body"
        return "timeout" if time.monotonic() - call.sent > self._timeout else ""

    def _finish(self, connection: socket.socket, error: str) -> None:
        self._samples.append(Sample(self._calls.pop(connection).sent, time.monotonic(), error))

    def _close(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        connection.close()
