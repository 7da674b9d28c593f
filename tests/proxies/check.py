"""Tests the configurations in deploy/proxies with real proxies, which must be on the PATH. `run` installs them."""

import argparse
import contextlib
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import site_steps
from deployment import (
    API_LIMIT,
    API_WINDOW_SECONDS,
    COMMANDS,
    LOAD_BALANCER,
    LOGIN_LIMIT,
    LOGIN_WINDOW_SECONDS,
    TIMEOUT_SECONDS,
    Answer,
    Deployment,
    Failure,
    expect,
    send,
    wait_for_status,
)

# Envoy's tests import this.
__all__ = ["expect"]

# As in the proxies' optional settings.
ORIGIN = "https://app.example"
EXPOSED = "Retry-After,X-RateLimit-Limit,X-RateLimit-Remaining,X-RateLimit-Reset"

OVERRIDE = {"X-HTTP-Method-Override": "DELETE"}

EXCESS = 10
CALLERS = 16


def expect_denial(what: str, answer: Answer, window_seconds: int) -> None:
    """The limit was used up moments ago, so a true wait is most of its window."""
    expect(what, answer.status, 429)
    if not window_seconds / 2 < int(answer.retry_after or 0) <= window_seconds:
        raise Failure(f"{what}: Retry-After is {answer.retry_after}, for a window of {window_seconds} s")


def exceed_limits(deployment: Deployment, keys: list[str], midway: Callable[[], None] | None = None) -> None:
    """Exceeds each key's limit through both proxies at once, and calls `midway` while all keys still have room."""
    requests = [
        (key, port) for _ in range((API_LIMIT + EXCESS) // 2) for key in keys for port in deployment.proxy_ports
    ]

    def call(number: int) -> Answer:
        if midway and number == len(requests) // 3:
            midway()
        key, port = requests[number]
        return send(port, "GET", "/api/orders", {"X-Api-Key": key})

    with ThreadPoolExecutor(CALLERS) as pool:
        answers = list(pool.map(call, range(len(requests))))
    for key in keys:
        own = [answer for (asked, _), answer in zip(requests, answers) if asked == key]
        expect(f"statuses of {key}", Counter(answer.status for answer in own), {200: API_LIMIT, 429: EXCESS})
        expect(f"requests of {key} that reached the application", deployment.application.served[key], API_LIMIT)
        for denied in (answer for answer in own if answer.status != 200):
            expect_denial(key, denied, API_WINDOW_SECONDS)


def gateways_wait_for_the_cluster(deployment: Deployment) -> None:
    for port in deployment.http_ports:
        wait_for_status(port, "/livez", 200)
        expect("health without a cluster", send(port, "GET", "/healthcheck").status, 500)
    deployment.start_cluster()
    for port in deployment.http_ports:
        wait_for_status(port, "/healthcheck", 200)
    expect("exit codes of the proxies", [proxy.poll() for proxy in deployment.proxies], [None, None])
    for port in deployment.proxy_ports:
        wait_for_status(port, "/", 200)


def two_gateways_grant_exactly_the_limit(deployment: Deployment) -> None:
    exceed_limits(deployment, ["first", "second"])
    latin1 = send(deployment.proxy_ports[0], "GET", "/api/orders", {"X-Api-Key": "Caf\xe9"})
    expect("a server error for a key that is not UTF-8", latin1.status >= 500, False)


def callers_cannot_evade_a_limit(deployment: Deployment) -> None:
    port = deployment.proxy_ports[0]
    expect("logins", [send(port, "POST", "/login").status for _ in range(LOGIN_LIMIT)], [200] * LOGIN_LIMIT)
    for path in [
        "/login",
        "//login",
        "/health/../login",
        "/%6Cogin",
        "/LOGIN",
        "/login/",
        "/login?policy=site-address",
    ]:
        expect_denial(path, send(port, "POST", path), LOGIN_WINDOW_SECONDS)
    forged = {
        "X-Forwarded-For": "203.0.113.7",
        "X-Real-Ip": "203.0.113.7",
        "X-Forwarded-Uri": "/health",
        "X-Forwarded-Method": "GET",
        "Connection": "X-Forwarded-Uri, X-Forwarded-Method",
    }
    for name, value in forged.items():
        expect_denial(f"a login with {name}", send(port, "POST", "/login", {name: value}), LOGIN_WINDOW_SECONDS)
    expect("the login page", send(port, "GET", "/login").status, 200)


def callers_behind_a_load_balancer_have_their_own_limits(deployment: Deployment) -> None:
    def login(headers: dict[str, str]) -> Answer:
        return send(deployment.proxy_ports[1], "POST", "/login", headers, source=LOAD_BALANCER)

    statuses = [login({"X-Forwarded-For": f"192.0.2.{number}"}).status for number in range(LOGIN_LIMIT + 1)]
    expect("logins of different callers", statuses, [200] * (LOGIN_LIMIT + 1))
    caller = {"X-Forwarded-For": "198.51.100.1"}
    expect("logins of one caller", [login(caller).status for _ in range(LOGIN_LIMIT)], [200] * LOGIN_LIMIT)
    forged = {"X-Forwarded-For": "203.0.113.7, 198.51.100.1", "X-Forwarded-Uri": "/health", "X-Forwarded-Method": "GET"}
    for name, value in forged.items():
        expect_denial(f"a login with {name}", login({**caller, name: value}), LOGIN_WINDOW_SECONDS)


def only_the_load_balancer_is_believed(deployment: Deployment) -> None:
    port, forged = deployment.proxy_ports[1], ({"X-Forwarded-For": f"192.0.2.{at}"} for at in range(LOGIN_LIMIT + 1))
    statuses = [send(port, "POST", "/login", headers, source="127.9.9.1").status for headers in forged]
    expect("logins past the load balancer", statuses, [200] * LOGIN_LIMIT + [429])


def rewrite_does_not_hide_the_path(deployment: Deployment) -> None:
    port = deployment.proxy_ports[1]
    statuses = [send(port, "POST", "/login", source="127.9.9.2").status for _ in range(LOGIN_LIMIT + 1)]
    expect("logins", statuses, [200] * LOGIN_LIMIT + [429])


def format_suffix_and_method_override_are_limited(deployment: Deployment) -> None:
    port = deployment.proxy_ports[0]
    cases: list[tuple[str, str, str, list[tuple[str, dict[str, str]]]]] = [
        ("127.9.9.6", "POST", "/login", [("/login.json", {}), ("/login.xml/", {})]),
        ("127.9.9.7", "DELETE", "/projects/1", [("/projects/1?_method=delete", {}), ("/projects/1", OVERRIDE)]),
    ]
    for source, method, path, spellings in cases:
        statuses = [send(port, method, path, source=source).status for _ in range(LOGIN_LIMIT)]
        expect(f"{method} {path}", statuses, [200] * LOGIN_LIMIT)
        for spelling, headers in spellings:
            denied = send(port, "POST", spelling, headers, source=source)
            expect_denial(f"POST {spelling} with {headers}", denied, LOGIN_WINDOW_SECONDS)
        expect("a plain POST", send(port, "POST", "/projects/1", source=source).status, 200)


def only_a_denial_forbids_caching(deployment: Deployment) -> None:
    answers = [send(deployment.proxy_ports[0], "POST", "/login", source="127.9.9.8") for _ in range(LOGIN_LIMIT + 1)]
    expect("Cache-Control", [answer.cache_control for answer in answers], [None] * LOGIN_LIMIT + ["no-store"])


def large_upload_passes(deployment: Deployment) -> None:
    expect("an upload of 3 MB", send(deployment.proxy_ports[1], "POST", "/upload", body=bytes(3_000_000)).status, 200)


def odd_queries_pass(deployment: Deployment) -> None:
    for query in ['filter={"size":1}', "tag=<b>", "name=Caf%E9", "a=%zz&&b", "long=" + "x" * 7000]:
        expect(query[:20], send(deployment.proxy_ports[0], "GET", f"/items?{query}").status, 200)


def odd_headers_pass_or_are_the_callers_error(deployment: Deployment) -> None:
    def status(port: int, headers: dict[str, str]) -> int:
        return send(port, "GET", "/api/orders", headers, source="127.9.9.5").status

    for port in deployment.proxy_ports:
        for name in ["Cookie", "X-Api-Key", "Authorization", "User-Agent", "X-Forwarded-For"]:
            for byte in "\x01\x1b\x7f":
                expect(f"{name} with {byte!r}", status(port, {name: f"a={byte}b"}), 400)
            for value in ["a=\tb", "a=\xc3\xa9", "", "a=" + "b" * 7000]:
                expect(f"{name}: {value[:9]!r}", status(port, {name: value}), 200)
        expect("300 headers", status(port, {f"X-{number}": "1" for number in range(300)}), 431)
        expect("a request after them", status(port, {}), 200)


def preflights_are_not_charged_to_the_request(deployment: Deployment) -> None:
    port, source = deployment.proxy_ports[0], "127.9.9.3"
    preflight = {"Origin": ORIGIN, "Access-Control-Request-Method": "POST"}
    statuses = {send(port, "OPTIONS", "/api/orders", preflight, source=source).status for _ in range(API_LIMIT + 1)}
    expect("statuses of preflights", statuses, {200})
    expect("the request itself", send(port, "POST", "/api/orders", source=source).status, 200)


def web_page_can_read_a_denial(deployment: Deployment) -> None:
    port = deployment.proxy_ports[1]
    *_, denied = (send(port, "POST", "/login", {"Origin": ORIGIN}, source="127.9.9.4") for _ in range(LOGIN_LIMIT + 1))
    expect_denial("a login from a web page", denied, LOGIN_WINDOW_SECONDS)
    exposed = (denied.exposed_headers or "").replace(" ", "")
    expect("its CORS headers", (denied.allowed_origin, exposed), (ORIGIN, EXPOSED))


def long_delay_is_a_denial(deployment: Deployment) -> None:
    statuses = [send(deployment.proxy_ports[0], "GET", "/paced").status for _ in range(2)]
    expect("statuses under a leaky bucket", statuses, [200, 429])


def limit_stays_exact_while_a_leader_is_killed(deployment: Deployment) -> None:
    # Enough keys that the killed node leads some of them.
    exceed_limits(deployment, [f"key-{number}" for number in range(12)], midway=deployment.busiest_node().kill)
    expect("nodes that were killed", sum(node.poll() is not None for node in deployment.nodes.values()), 1)


def proxy_rejects_once_its_gateway_has_stopped(deployment: Deployment) -> None:
    deployment.gateways[0].terminate()
    expect("exit code after SIGTERM", deployment.gateways[0].wait(TIMEOUT_SECONDS), 0)
    statuses = [send(port, "GET", "/").status // 100 for port in deployment.proxy_ports]
    expect("status classes without and with a gateway", statuses, [5, 2])


# These concern the configurations for forward auth, so Envoy skips them.
FORWARD_AUTH_STEPS = [
    only_the_load_balancer_is_believed,
    preflights_are_not_charged_to_the_request,
    web_page_can_read_a_denial,
    long_delay_is_a_denial,
    rewrite_does_not_hide_the_path,
    format_suffix_and_method_override_are_limited,
    only_a_denial_forbids_caching,
    odd_queries_pass,
    odd_headers_pass_or_are_the_callers_error,
    large_upload_passes,
]

# Each of these concerns one proxy.
SITE_STEPS = [step for steps in site_steps.STEPS.values() for step in steps]

# Each step continues with the state that the previous one has left.
STEPS = [
    gateways_wait_for_the_cluster,
    two_gateways_grant_exactly_the_limit,
    callers_cannot_evade_a_limit,
    callers_behind_a_load_balancer_have_their_own_limits,
    *FORWARD_AUTH_STEPS,
    *SITE_STEPS,
    limit_stays_exact_while_a_leader_is_killed,
    proxy_rejects_once_its_gateway_has_stopped,
]


def check(proxy: str, binaries: Path, port: int) -> bool:
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-proxies-")))
        deployment = Deployment(binaries, directory, port, stack.callback)
        deployment.start_gateways()
        deployment.start_proxies(proxy)
        for step in STEPS:
            if proxy == "envoy" and step in FORWARD_AUTH_STEPS:
                continue
            if step in SITE_STEPS and step not in site_steps.STEPS.get(proxy, []):
                continue
            name, start = f"{proxy}: {step.__name__.removeprefix(f'{proxy}_').replace('_', ' ')}", time.monotonic()
            try:
                step(deployment)
            except (Failure, OSError) as error:
                print(f"FAILED {name}: {error}", *deployment.log_tails(), sep="\n")
                return False
            print(f"ok {name} ({time.monotonic() - start:.1f} s)", flush=True)
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory of quorated, quorate and quorate-gateway")
    parser.add_argument("proxies", nargs="+", choices=COMMANDS)
    parser.add_argument("--port", type=int, default=24000, help="the first of fifteen free ports (24000)")
    options = parser.parse_args()
    for program in ["quorated", "quorate", "quorate-gateway"]:
        if not (options.binaries / program).is_file():
            parser.error(f"{options.binaries} has no {program}; run `cargo build`")
    # Exit through the cleanup, which stops the processes.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    passed = [check(proxy, options.binaries.resolve(), options.port) for proxy in options.proxies]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
