"""Starts the Python application in the working directory twice, as its tests would, and prints what three searches get.

Usage: twice.py FRAMEWORK USER
"""

import contextlib
import importlib
import sys
from typing import Any


def test_client(framework: str) -> Any:
    if framework != "fastapi":
        # Flask and Django have no lifespan, so a second start is a second import. REST Framework holds the throttle.
        holders = ("app", "auth", "ratelimits", "rest_framework", "views")
        for module in [name for name in sys.modules if name.partition(".")[0] in holders]:
            del sys.modules[module]
    if "django.urls" in sys.modules:
        importlib.import_module("django.urls").clear_url_caches()
    app = importlib.import_module("app").app
    if framework == "fastapi":

        async def from_loopback(scope: Any, receive: Any, send: Any) -> None:
            await app({**scope, "client": ("127.0.0.1", 4711)}, receive, send)

        return importlib.import_module("fastapi.testclient").TestClient(from_loopback)
    client = importlib.import_module("werkzeug.test").Client(
        lambda environ, start_response: app({**environ, "REMOTE_ADDR": "127.0.0.1"}, start_response)
    )
    return contextlib.nullcontext(client)


sys.path.insert(0, ".")
for _ in range(2):
    with test_client(sys.argv[1]) as client:
        for _ in range(3):
            print(client.get("/search", headers={"Authorization": f"Bearer token-{sys.argv[2]}"}).status_code)
