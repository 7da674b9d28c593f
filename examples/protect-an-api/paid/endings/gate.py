"""Takes a handler's steps from the test."""

import os
import socket
import uuid
from collections.abc import Callable, Iterator
from typing import Any


def steps_of(topic: str) -> Iterator[str]:
    with socket.create_connection(("127.0.0.1", int(os.environ["GATE_PORT"]))) as gate, gate.makefile() as lines:
        gate.sendall(f"{topic}\n".encode())
        for line in lines:
            yield line.strip()


def make_report(topic: str) -> dict[str, str]:
    if next(steps_of(topic)) != "200":
        raise RuntimeError("the work has failed")
    return {"topic": topic, "report": str(uuid.uuid4())}


def chunks(steps: Iterator[str]) -> Iterator[bytes]:
    for step in steps:
        if step == "end":
            return
        if step != "chunk":
            raise RuntimeError("the stream has failed")
        yield b"chunk\n"


class Interrupted(BaseException):
    """Ends a handler as gevent's `Timeout` and `GreenletExit` do, which are no `Exception`s."""


def with_timeout(app: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a WSGI application that answers 504 if `app` is interrupted."""

    def timed(environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        try:
            return app(environ, start_response)
        except Interrupted:
            start_response("504 Gateway Timeout", [])
            return []

    return timed


def play_under_wsgi(topic: str, environ: dict[str, Any], refund: Callable[[Any], object]) -> tuple[str, Iterator[str]]:
    """Takes the steps that need no framework. Returns the first that does, and the rest."""
    steps = steps_of(topic)
    for step in steps:
        if step == "await hang-up":
            assert environ["gunicorn.socket"].recv(1, socket.MSG_PEEK) == b""
        elif step == "refund":
            if not environ["quorate.decision"].replayed:
                refund(environ["quorate.decision"])
        elif step == "keep":
            environ["quorate.decision"].keep_charge()
        elif step in ("cancel", "time out"):
            raise Interrupted
        elif step != "raise":
            return step, steps
        else:
            break
    raise RuntimeError("the handler has failed")
