"""How to start each application of examples/protect-an-api, and the edits that make its ordinary mistakes."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from processes import HOST, ROOT, binary

EXAMPLES = ROOT / "examples/protect-an-api"


@dataclass(frozen=True)
class Edit:
    """Replacements in one file of an application's directory."""

    file: str
    changes: Mapping[str, str]


@dataclass(frozen=True)
class Framework:
    # Runs in the application's directory, and serves on the given port.
    command: Callable[[int], Sequence[str]]
    # Runs in its parent, after the edits.
    build: Sequence[str] = ()
    workers: int = 1
    deadline: Callable[[float], Sequence[Edit]] = lambda _: ()
    trusts_everyone: Sequence[Edit] = ()
    authenticates_late: Sequence[Edit] = ()


def uvicorn(port: int) -> list[str]:
    return [sys.executable, "-m", "uvicorn", "monitored:app", "--host", HOST, "--port", str(port)]


def gunicorn(port: int) -> list[str]:
    log = ["--access-logfile", "-", "--access-logformat", "served by worker %(p)s %(U)s"]
    return [
        sys.executable,
        "-m",
        "gunicorn",
        "--preload",
        "--workers",
        "2",
        "--bind",
        f"{HOST}:{port}",
        *log,
        "monitored:app",
    ]


def python(
    command: Callable[[int], Sequence[str]], file: str, workers: int, trusts_everyone: Edit, *authenticates_late: Edit
) -> Framework:
    return Framework(
        command,
        workers=workers,
        deadline=lambda seconds: [Edit(file, {"Client(": f"Client(timeout={seconds}, "})],
        trusts_everyone=[trusts_everyone],
        authenticates_late=authenticates_late,
    )


def node(name: str, file: str, authenticates_late: Mapping[str, str], build: Sequence[str] = ()) -> Framework:
    return Framework(
        lambda _: ["node", "../with-metrics.js", name],
        build=build,
        # The client must outwait the gateway, which has the same deadline.
        deadline=lambda seconds: [Edit(file, {"new Client({": f"new Client({{ timeoutMs: {seconds * 1000 + 500},"})],
        trusts_everyone=[Edit(file, {'process.env.TRUSTED_PROXIES ?? "10.0.0.0/8"': "true"})],
        authenticates_late=[Edit(file, authenticates_late)],
    )


def wrapped(module: str, wrapper: str, statement: str) -> Edit:
    """Puts a middleware around the whole application."""
    hook = "limiter.on_decision = metrics.count\n"
    return Edit("monitored.py", {hook: f"{hook}from {module} import {wrapper}\n{statement}\n"})


APPLICATIONS = {
    "axum": Framework(lambda _: [binary("protect-an-api")]),
    "fastapi": python(
        uvicorn,
        "app.py",
        1,
        # uvicorn adds the same middleware for --forwarded-allow-ips '*'.
        wrapped(
            "uvicorn.middleware.proxy_headers",
            "ProxyHeadersMiddleware",
            "app.add_middleware(ProxyHeadersMiddleware, trusted_hosts='*')",
        ),
        Edit(
            "app.py",
            {
                "limits(request: HTTPConnection, user: User)": "limits(request: HTTPConnection)",
                "    per_user = ": "    user = getattr(request.state, 'user', None)\n    per_user = ",
                "def items() -> list[str]:": "def items(request: HTTPConnection, user: User):\n    request.state.user = user",
            },
        ),
    ),
    "flask": python(
        gunicorn,
        "app.py",
        2,
        wrapped("werkzeug.middleware.proxy_fix", "ProxyFix", "app.wsgi_app = ProxyFix(app.wsgi_app, x_for=2)"),
        Edit(
            "app.py",
            {
                "from flask import ": "from flask import g, ",
                "current_user.get_id()": "g.get('user')",
                "def items() -> list[str]:": "def items():\n    g.user = current_user.get_id()",
            },
        ),
    ),
    "django": python(
        gunicorn,
        "ratelimits.py",
        2,
        wrapped("werkzeug.middleware.proxy_fix", "ProxyFix", "app = ProxyFix(app, x_for=2)"),
        # Middleware runs before REST Framework authenticates.
        Edit("settings.py", {'["ratelimits.Throttle"]': "[]"}),
    ),
    "express": node("express", "app.js", {'"/items", optional, limit()': '"/items", limit(), optional'}),
    "fastify": node(
        "fastify",
        "app.js",
        {
            'api.addHook("onRequest", async': 'api.addHook("preHandler", async',
            '"preHandler", fastifyHook': '"onRequest", fastifyHook',
        },
    ),
    "hono": node("hono", "app.js", {'"/items", optional, limit()': '"/items", limit(), optional'}),
    "nestjs": node(
        "nestjs",
        "app.ts",
        {"@UseGuards(optional, limit())": "@UseGuards(limit(), optional)"},
        # Reading the libraries' types would take seconds, and changes no output.
        build=["npm", "run", "--silent", "build", "--", "--noResolve"],
    ),
}
# Adds a route that only the limiter before authentication sees. In Flask and Django, the others see every route.
FORGOTTEN_ROUTES = {
    name: Edit(file, {line: f"{route}{line}"})
    for name, file, line, route in [
        ("fastapi", "app.py", "app.include_router", "app.add_api_route('/forgotten', lambda: 'ok')\n"),
        ("express", "app.js", "return app;", "app.get('/forgotten', (_, response) => response.send()); "),
        ("fastify", "app.js", 'app.get("/health"', "app.get('/forgotten', async () => 'ok'); "),
        ("hono", "app.js", "return app;", "app.get('/forgotten', (context) => context.text('ok')); "),
        ("nestjs", "app.ts", '@Get("health")', "@Get('forgotten') forgotten() { return 'ok'; } "),
    ]
}
PYTHON, NODE = ["fastapi", "flask", "django"], ["express", "fastify", "hono", "nestjs"]
# The frameworks that also have an application in examples/protect-an-api/paid.
BILLING = [name for name in APPLICATIONS if name != "hono"]
FORKING = [name for name, framework in APPLICATIONS.items() if framework.workers > 1]
FRAMEWORKS = [*APPLICATIONS, "nginx"]
