"""Starts the Python application in the working directory twice, as its tests would, and prints what three searches get.

Usage: twice.py FRAMEWORK USER
"""

import contextlib
import importlib
import sys
from typing import Any


def test_client(framework: str) -> Any:
    app = importlib.import_module("app").app
    if framework == "fastapi":
        return importlib.import_module("fastapi.testclient").TestClient(app, client=("127.0.0.1", 4711))
    # Flask and Django have no lifespan, so a second start is a second import.
    for module in ("app", "ratelimits"):
        sys.modules.pop(module, None)
    client = importlib.import_module("werkzeug.test").Client(
        lambda environ, start_response: app({**environ, "REMOTE_ADDR": "127.0.0.1"}, start_response)
    )
    return contextlib.nullcontext(client)


sys.path.insert(0, ".")
for _ in range(2):
    with test_client(sys.argv[1]) as client:
        for _ in range(3):
            print(client.get("/search", headers={"Authorization": f"Bearer token-{sys.argv[2]}"}).status_code)
