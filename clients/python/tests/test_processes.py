"""The package in real processes, against real nodes."""

import asyncio
import itertools
import os
import signal
import socket
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import flask
import flask_limiter
import httpx
import pytest

import quorate.limits
from processes import FIRST_PORT, Cluster, dev_cluster, running

SERVERS = {
    "gunicorn": "gunicorn --preload --workers 4 --log-level warning --bind fd://{socket} apps:flask_app",
    "uvicorn": "uvicorn --workers 2 --log-level warning --fd {socket} apps:fastapi_app",
}


def script(cluster: Cluster, body: str) -> list[str]:
    start = f"import os, quorate\nclient = quorate.Client({cluster.endpoints!r}, timeout=20)\n"
    return [sys.executable, "-W", "ignore::DeprecationWarning", "-c", start + textwrap.dedent(body)]


def test_child_has_its_own_session_and_leaves_its_parents_permit_alone(cluster: Cluster) -> None:
    body = """
        permit = client.permit("jobs", "fork")
        if os.fork() == 0:
            try:
                permit.release()
            except quorate.InvalidError as error:
                print(error)
            print(client.check("two", "fork").remaining)
            raise SystemExit
        os.wait()
        print(client.check("two", "fork").remaining, client.permit("jobs", "fork").allowed, permit.release())
    """
    done = subprocess.run(script(cluster, body), capture_output=True, text=True, timeout=60, check=True)
    lines = ["this object was created before a fork; only the parent can use it", "1", "0 False 1"]
    assert (done.stdout.splitlines(), done.stderr) == (lines, "")


def test_ctrl_c_ends_a_wait_and_the_exit_releases_permits(cluster: Cluster) -> None:
    body = """
        import signal, threading
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job inherits SIG_IGN
        threading.Thread(target=lambda: [client.peek("two", "k") for _ in iter(int, 1)], daemon=True).start()
        threading.excepthook = lambda _: None
        with client.permit("jobs", "interrupt"):
            print("holding", flush=True)
            client.permit("jobs", "interrupt", wait=3000)
    """
    with running(script(cluster, body), os.environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout and process.stdout.readline() == "holding\n"
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=60)[1].endswith("KeyboardInterrupt\n")
    assert process.returncode == -signal.SIGINT
    assert quorate.Client(cluster.endpoints, timeout=20).permit("jobs", "interrupt").allowed


def test_listings_name_every_key(cluster: Cluster) -> None:
    client = quorate.Client(cluster.endpoints, timeout=20)
    client.assign_plan("big", "pro", anchor="2026-03-15T10:22:00Z")
    for key, cost in [("big", 4500), ("small", 4500), ("idle", 1)]:
        assert client.check("monthly", key, cost)
    assert [(plan.name, plan.policies, plan.keys) for plan in client.plans()] == [("pro", ["monthly"], 1)]
    assert [(one.key, one.anchor) for one in client.plan_members("pro")] == [("big", "2026-03-15T10:22:00Z")]
    assert [row.key for row in client.list_usage("monthly", over_percent=80)] == ["small"]
    with pytest.raises(quorate.NotFoundError, match="gold"):
        client.assign_plan("big", "gold")

    async def listed() -> dict[str, int]:
        return {row.key: row.used async for row in quorate.AsyncClient(cluster.endpoints).list_usage("monthly")}

    assert asyncio.run(listed()) == {"big": 4500, "small": 4500, "idle": 1}


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_flask_limiter_request_with_headers_is_one_log_entry(cluster: Cluster, strategy: str) -> None:
    app = flask.Flask(__name__)
    uri = f"quorate://{cluster.endpoints}?timeout=20"
    limiter = flask_limiter.Limiter(lambda: strategy, app=app, storage_uri=uri, strategy=strategy, headers_enabled=True)
    app.get("/")(limiter.limit("100/month")(lambda: "hello"))
    web = app.test_client()

    def entries_of_ten_requests() -> int:
        before = cluster.last_indexes()
        for _ in range(10):
            response = web.get("/")
            assert (response.status_code, response.headers["x-ratelimit-limit"]) == (200, "100")
        return max(index - before[shard] for shard, index in cluster.last_indexes().items())

    # Sessions and housekeeping add entries to some rounds.
    assert 10 in (entries_of_ten_requests() for _ in range(10))


def test_tls_and_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    with dev_cluster(FIRST_PORT + 10, "", "--tls") as secured:
        token = secured.quorate("token", "create", "shop", "--role", "client")["token"]
        monkeypatch.setenv("QUORATE_TLS_CA", str(secured.certificates / "ca.crt"))
        client = quorate.Client(secured.endpoints, token=token, timeout=20)
        assert client.check("login", "alice").remaining == 4
        with pytest.raises(quorate.ForbiddenError):
            client.reset("login", "alice")
        with pytest.raises(quorate.ForbiddenError):
            quorate.Client(secured.endpoints, token=token[:-4], timeout=20).check(
                "login", "k", on_unavailable="fail_open"
            )
        files = {"tls_cert": secured.certificates / "admin.crt", "tls_key": secured.certificates / "admin.key"}
        assert quorate.Client(secured.endpoints, **files).reset("login", "alice")


def burst(port: int, user: str, after_ten_answers: Callable[[], None] = lambda: None) -> Counter[int]:
    """Sends 200 requests, 20 at a time, and counts their statuses."""
    answers = itertools.count(1)

    def get(_: int) -> int:
        status = web.get(f"http://127.0.0.1:{port}", params={"user": user}).status_code
        if next(answers) == 10:
            after_ten_answers()
        return status

    with (
        httpx.Client(timeout=60, trust_env=False, headers={"connection": "close"}) as web,
        ThreadPoolExecutor(20) as pool,
    ):
        return Counter(pool.map(get, range(200)))


@pytest.mark.parametrize(("server", "strategy"), [("gunicorn", "fixed-window"), ("uvicorn", "sliding-window-counter")])
def test_workers_share_a_limit_also_while_a_leader_is_killed(server: str, strategy: str) -> None:
    with dev_cluster(FIRST_PORT + 20) as cluster, socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-B", "-m", *SERVERS[server].format(socket=listener.fileno()).split()]
        environment = {**os.environ, "ENDPOINTS": cluster.endpoints, "STRATEGY": strategy}
        with running(command, environment, cwd=Path(__file__).parent, pass_fds=[listener.fileno()]):
            port = listener.getsockname()[1]
            assert burst(port, "alice") == {200: 50, 429: 150}
            key = "{bob}" if strategy == "fixed-window" else "{LIMITER/{bob}"
            leader = cluster.leader_of(key)
            statuses = burst(port, "{bob}", lambda: os.kill(leader, signal.SIGKILL))
            assert 10 <= statuses[200] <= 50, statuses
            assert statuses[429] >= 100, statuses


def test_package_needs_only_the_standard_library() -> None:
    # -S leaves out the site packages.
    imports = "import quorate.asgi, quorate.testing, quorate.wsgi"
    subprocess.run([sys.executable, "-B", "-S", "-c", imports], cwd=Path(quorate.__file__).parents[1], check=True)
