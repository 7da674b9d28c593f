"""Adds a site's own authentication and settings to the shipped files. Each must work, and the limits must hold."""

import base64
import contextlib
import http.client
import itertools
import json
import os
import signal
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from deployment import HOST, LOGIN_LIMIT, SHIPPED, TIMEOUT_SECONDS, Deployment, expect, replace_words, wait_for_status

# The address on which nginx's limiter reaches the site.
INNER = "127.0.0.2"
OFFICE, OFFICE_NETWORK = "127.8.0.1", "127.8.0.0/24"
PASSWORD = {"Authorization": f"Basic {base64.b64encode(b'kim:secret').decode()}"}
GUESS = {"Authorization": f"Basic {base64.b64encode(b'kim:guess').decode()}"}
SESSION = {"Cookie": "session=valid"}
# The password "secret", by bcrypt at its lowest cost.
HASH = "$2b$04$9E9/h46ufXBXBKnHQqPMJuMhXCP94XlUNvPtq9nQN4RfcmkqPu8Je"

# Places in nginx.conf, before which a test inserts the site's settings.
HTTP, SERVER = "    # The site. ", "        location / {\n            #client_max_body_size"
BASIC = 'auth_basic "staff"; auth_basic_user_file users;'
PASS = "proxy_pass http://127.0.0.1:3000;"
SSO = """location = /_sso {
    internal; auth_request off;
    proxy_pass http://127.0.0.1:3000/sso; proxy_pass_request_body off; proxy_set_header Content-Length "";
}"""

_numbers = itertools.count(1)


def new_address() -> str:
    """Returns an address whose limits are unused."""
    return f"127.7.0.{next(_numbers)}"


class Application(ThreadingHTTPServer):
    def __init__(self, port: int) -> None:
        super().__init__((HOST, port), Handler)
        self.has_first_part = threading.Event()


class Handler(BaseHTTPRequestHandler):
    """Answers with the request's path and headers, apart from a few special paths."""

    protocol_version = "HTTP/1.1"
    server: Application

    def do_GET(self) -> None:
        if self.headers.get("Upgrade") == "websocket" and self.headers.get("Connection", "").lower() == "upgrade":
            self.start(101, {"Upgrade": "websocket", "Connection": "upgrade"})
            self.wfile.write(self.rfile.readline())
            self.close_connection = True
        elif self.path == "/events":
            self.start(200, {"Content-Length": "2", "X-Accel-Buffering": "no"})
            self.wfile.write(b"a")
            self.wfile.write(b"b" if self.server.has_first_part.wait(TIMEOUT_SECONDS) else b"!")
        elif self.path == "/cookies":
            self.start(200, {"Content-Length": "0", "Set-Cookie": "a=" + "b" * 20_000})
        else:
            size = len(self.rfile.read(int(self.headers.get("Content-Length", 0))))
            seen = {name.lower(): value for name, value in self.headers.items()}
            body = json.dumps({**seen, "path": self.path, "size": size}).encode()
            is_refused = self.path.startswith("/sso") and self.headers.get("Cookie") != SESSION["Cookie"]
            self.start(401 if is_refused else 200, {"Content-Length": str(len(body))})
            self.wfile.write(body)

    do_POST = do_GET

    def start(self, status: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in {"Connection": "close", **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


@dataclass(frozen=True)
class Reply:
    status: int
    headers: Message
    body: bytes


@dataclass(frozen=True)
class Site:
    port: int
    application: Application

    def connect(self, source: str, host: str = HOST) -> contextlib.closing[http.client.HTTPConnection]:
        connection = http.client.HTTPConnection(host, self.port, timeout=TIMEOUT_SECONDS, source_address=(source, 0))
        return contextlib.closing(connection)

    def send(
        self, path: str, headers: Mapping[str, str] | None = None, source: str = HOST, body: bytes | None = None
    ) -> Reply:
        """Sends a POST if there is a body, and otherwise a GET."""
        with self.connect(source) as connection:
            connection.request("GET" if body is None else "POST", path, body, dict(headers or {}))
            response = connection.getresponse()
            return Reply(response.status, response.headers, response.read())

    def expect_limit(self, what: str, headers: Mapping[str, str], status: int, source: str | None = None) -> None:
        """Expects `status` for the logins within the limit, and then 429."""
        source = source or new_address()
        statuses = [self.send("/login", headers, source, b"").status for _ in range(LOGIN_LIMIT + 1)]
        expect(what, statuses, [status] * LOGIN_LIMIT + [429])

    def expect_sign_in(self, what: str, credentials: Mapping[str, str]) -> None:
        self.expect_limit(f"{what}, without credentials", {}, 401)
        self.expect_limit(f"{what}, with guesses", GUESS, 401)
        self.expect_limit(f"{what}, signed in", credentials, 200)


@contextlib.contextmanager
def site(deployment: Deployment, proxy: str, additions: Mapping[str, str]) -> Iterator[Site]:
    """Runs a proxy whose shipped files have each addition before the place that is its key."""
    files = {path.name: path.read_text() for path in SHIPPED.iterdir() if path.name.lower().startswith(proxy)}
    for place, addition in additions.items():
        expect(f"occurrences of {place!r}", sum(text.count(place) for text in files.values()), 1)
        files = {name: text.replace(place, addition + place) for name, text in files.items()}
    port, application_port = deployment.site_ports
    ports = {"8000": str(port), "8080": str(deployment.http_ports[1]), "3000": str(application_port)}
    files = {name: replace_words(text, ports) for name, text in files.items()}
    with Application(application_port) as application:
        threading.Thread(target=application.serve_forever, args=(0.05,), daemon=True).start()
        process = deployment.start_proxy(proxy, f"site-{next(_numbers)}", {**files, "users": "kim:{PLAIN}secret\n"})
        try:
            # Every site answers this once it has its routes.
            wait_for_status(port, "/a/..%2F", 400)
            yield Site(port, application)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            application.shutdown()
            wait_until_closed(port)


def wait_until_closed(port: int) -> None:
    """A worker can hold the port for a moment after its master has ended."""
    with contextlib.suppress(OSError):
        while True:
            socket.create_connection((HOST, port), TIMEOUT_SECONDS).close()


def nginx_sign_in_works_at_every_level(deployment: Deployment) -> None:
    for sign_in, credentials in [(BASIC, PASSWORD), ("auth_request /_sso;", SESSION)]:
        levels = {
            "http": {HTTP: sign_in, SERVER: SSO},
            "server": {SERVER: sign_in + SSO},
            "location": {SERVER: f"location /login {{ {sign_in} {PASS} }} {SSO}"},
        }
        for level, additions in levels.items():
            with site(deployment, "nginx", additions) as nginx:
                nginx.expect_sign_in(f"{sign_in} in {level}", credentials)
                expect("a path without limits", nginx.send("/health").status, 200 if level == "location" else 401)


def nginx_satisfy_any_goes_by_the_callers_address(deployment: Deployment) -> None:
    area = f"satisfy any; allow {OFFICE_NETWORK}; deny all; {BASIC}"
    levels = [{HTTP: area}, {SERVER: area}, {SERVER: f"location /login {{ {area} {PASS} }}"}]
    for number, additions in enumerate(levels, 1):
        with site(deployment, "nginx", additions) as nginx:
            nginx.expect_sign_in("satisfy any", PASSWORD)
            nginx.expect_limit("the office", {}, 200, source=f"127.8.0.{number}")
            nginx.expect_limit("a claimed address", {"X-Real-IP": OFFICE, "X-Forwarded-For": OFFICE}, 401)
    # A caller must not get the rights of the limiter's own address.
    with site(deployment, "nginx", {HTTP: f"allow {HOST}; allow {INNER}; deny all;"}) as nginx:
        nginx.expect_limit("a denied address", {}, 403)
        expect("a local caller", nginx.send("/").status, 200)


def nginx_limiter_ignores_the_sites_cache_and_pages(deployment: Deployment) -> None:
    inherited = """proxy_cache_path cache keys_zone=site:1m; proxy_cache site; proxy_cache_valid 1m;
        proxy_intercept_errors on; expires 1h; proxy_hide_header X-Frame-Options; add_header X-Frame-Options DENY;"""
    private = f"location /private {{ {BASIC} expires epoch; {PASS} }} location /staff {{ {BASIC} {PASS} }}"
    with site(deployment, "nginx", {HTTP: inherited, SERVER: private}) as nginx:
        expect("a page and its copy", [nginx.send("/staff", one).status for one in (PASSWORD, {})], [200, 401])
        headers = nginx.send("/private", PASSWORD).headers
        found = [headers.get_all(name) for name in ("Cache-Control", "X-Frame-Options")]
        expect("the site's headers", found, [["no-cache"], ["DENY"]])
        nginx.expect_limit("logins", {}, 200)


def nginx_site_is_reached_only_through_the_limiter(deployment: Deployment) -> None:
    with site(deployment, "nginx", {}) as nginx:
        for headers in [{}, {"X-Real-IP": INNER}]:
            status = None
            with nginx.connect(HOST, INNER) as connection, contextlib.suppress(ConnectionError):
                connection.request("GET", "/", headers=headers)
                status = connection.getresponse().status
            expect("the answer to a direct request", status, None)


def nginx_site_sees_the_callers_request(deployment: Deployment) -> None:
    shown = 'location /shown { return 200 "$remote_addr $scheme $http_host $server_port $request_uri"; }'
    others = f"""location /moved {{ return 302 /new; }} location /upload {{ client_max_body_size 10m; {PASS} }}
        location /cookies {{ proxy_buffer_size 32k; proxy_buffers 4 32k; {PASS} }}"""
    with site(deployment, "nginx", {SERVER: shown + others}) as nginx:
        source, host, path = new_address(), f"shop.example:{nginx.port}", "/shown//a%2Fb?c=%20"
        expected = f"{source} http {host} {nginx.port} {path}"
        expect("the site's variables", nginx.send(path, {"Host": host}, source).body.decode(), expected)
        seen = json.loads(nginx.send("/", {"Host": host, "X-Forwarded-For": "192.0.2.1"}, source).body)
        expect("the application's headers", (seen["host"], seen["x-forwarded-for"]), (host, f"192.0.2.1, {source}"))
        seen = json.loads(nginx.send("http://shop.example/", {"Host": "other.example"}).body)
        expect("the host of a whole URL", seen["host"], "shop.example")
        expect("a redirect", nginx.send("/moved", {"Host": host}).headers["Location"], f"http://{host}/new")
        expect("a large upload", json.loads(nginx.send("/upload", body=bytes(5_000_000)).body)["size"], 5_000_000)
        expect("large headers", len(nginx.send("/cookies").headers["Set-Cookie"]), 20_002)
        with nginx.connect(HOST) as connection:
            connection.request("POST", "/", headers={"Content-Length": "5000000"}, body=b"a")
            expect("an upload above the site's limit", connection.getresponse().status, 413)
        with socket.create_connection((HOST, nginx.port), TIMEOUT_SECONDS) as old:
            old.sendall(b"GET /shown HTTP/1.0\r\n\r\n")
            expect("a request without a host", old.recv(12), b"HTTP/1.1 200")


def nginx_passes_streams_and_websockets(deployment: Deployment) -> None:
    with site(deployment, "nginx", {}) as nginx:
        with nginx.connect(HOST) as connection:
            connection.request("GET", "/events")
            response = connection.getresponse()
            first = response.read(1)
            nginx.application.has_first_part.set()
            expect("a stream whose end waits for its start to arrive", first + response.read(), b"ab")
        with socket.create_connection((HOST, nginx.port), TIMEOUT_SECONDS) as peer, peer.makefile("rb") as lines:
            peer.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            expect("the answer to an upgrade", lines.readline().split()[1], b"101")
            http.client.parse_headers(lines)
            peer.sendall(b"ping\n")
            expect("its echo", lines.readline(), b"ping\n")
        seen = json.loads(nginx.send("/", {"Connection": "Upgrade", "Upgrade": "h2c"}).body)
        expect("an upgrade to HTTP/2", seen.get("upgrade"), None)


def nginx_site_keeps_https(deployment: Deployment) -> None:
    certificate, key = deployment.directory / "site.crt", deployment.directory / "site.key"
    request = "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=site -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*request.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    port = deployment.secure_site_port
    additions = {
        HTTP: f"""ssl_certificate {certificate}; ssl_certificate_key {key};
            upstream site_https {{ server {INNER}:{port}; keepalive 32; }}""",
        SERVER: f"listen {INNER}:{port} ssl; location /moved {{ return 302 /$scheme/$https/$remote_addr; }}",
        "server_name _;": f"listen {HOST}:{port} ssl;",
    }
    with site(deployment, "nginx", additions):
        source, context = new_address(), ssl.create_default_context(cafile=certificate)
        connection = http.client.HTTPSConnection(
            HOST, port, timeout=TIMEOUT_SECONDS, source_address=(source, 0), context=context
        )
        with contextlib.closing(connection):
            connection.request("GET", "/moved")
            location = connection.getresponse().getheader("Location")
        expect("a redirect", location, f"https://{HOST}:{port}/https/on/{source}")


def caddy_sign_in_comes_after_the_limits(deployment: Deployment) -> None:
    inside, beside = "reverse_proxy 127.0.0.1:3000", "# The site. "
    basic = f"basic_auth /login {{\nkim {HASH}\n}}\n"
    sso = "forward_auth /login 127.0.0.1:3000 {\nuri /sso\n}\n"
    for place, sign_in, credentials in [(inside, basic, PASSWORD), (beside, basic, PASSWORD), (inside, sso, SESSION)]:
        with site(deployment, "caddy", {place: sign_in}) as caddy:
            caddy.expect_sign_in(f"{sign_in.split()[0]} before {place!r}", credentials)


def traefik_router_with_a_sign_in_is_limited(deployment: Deployment) -> None:
    router = "    staff: {rule: Path(`/login`), priority: 100, middlewares: [own], service: application}\n"
    basic, sso = f"basicAuth: {{users: ['kim:{HASH}']}}", "forwardAuth: {address: 'http://127.0.0.1:3000/sso'}"
    for sign_in, credentials in [(basic, PASSWORD), (sso, SESSION)]:
        additions = {"    quorate-ask:\n": f"    own: {{{sign_in}}}\n", "    application:\n      rule:": router}
        with site(deployment, "traefik", additions) as traefik:
            traefik.expect_sign_in(sign_in.split(":")[0], credentials)


STEPS: dict[str, list[Callable[[Deployment], None]]] = {
    "nginx": [
        nginx_sign_in_works_at_every_level,
        nginx_satisfy_any_goes_by_the_callers_address,
        nginx_limiter_ignores_the_sites_cache_and_pages,
        nginx_site_is_reached_only_through_the_limiter,
        nginx_site_sees_the_callers_request,
        nginx_passes_streams_and_websockets,
        nginx_site_keeps_https,
    ],
    "caddy": [caddy_sign_in_comes_after_the_limits],
    "traefik": [traefik_router_with_a_sign_in_is_limited],
}
