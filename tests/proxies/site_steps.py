"""Adds a site's own authentication and settings to the shipped files. Each must work, and the limits must hold."""

import base64
import contextlib
import http.client
import itertools
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from deployment import (
    HOST,
    LOGIN_LIMIT,
    SHIPPED,
    TIMEOUT_SECONDS,
    Deployment,
    Failure,
    expect,
    replace_words,
    wait_for_status,
)

# The address on which nginx's limiter reaches the site.
INNER = "127.0.0.2"
# This stands for an address that other machines can reach.
PUBLIC = "127.6.0.1"
OFFICE, OFFICE_NETWORK = "127.8.0.1", "127.8.0.0/24"
PASSWORD = {"Authorization": f"Basic {base64.b64encode(b'kim:secret').decode()}"}
GUESS = {"Authorization": f"Basic {base64.b64encode(b'kim:guess').decode()}"}
SESSION = {"Cookie": "session=valid"}
# The password "secret", by bcrypt at its lowest cost.
HASH = "$2b$04$9E9/h46ufXBXBKnHQqPMJuMhXCP94XlUNvPtq9nQN4RfcmkqPu8Je"

# Places in nginx.conf, before which a test inserts the site's settings.
HTTP, SERVER = "    # The site. ", "        location / {\n            #client_max_body_size"
# A site added here comes after the shipped one, which stays the default server of its port.
LAST = "}\n# The end."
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
            is_known = self.headers.get("Cookie") == SESSION["Cookie"] or self.headers.get("X-User") == "kim"
            is_refused = self.path.startswith("/sso") and not is_known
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
    directory: Path
    address: str = HOST
    # With a context, requests use TLS and ask for this name.
    tls: ssl.SSLContext | None = None
    name: str | None = None

    def connect(self, source: str) -> contextlib.closing[http.client.HTTPConnection]:
        connection = http.client.HTTPConnection(self.name or self.address, self.port)
        peer = socket.create_connection((self.address, self.port), TIMEOUT_SECONDS, (source, 0))
        connection.sock = self.tls.wrap_socket(peer, server_hostname=self.name) if self.tls else peer
        return contextlib.closing(connection)

    def status(self, path: str, headers: Mapping[str, str] | None = None) -> int | None:
        """Returns None if the proxy ends the connection without an answer."""
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            return self.send(path, headers).status
        return None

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
    parts = {}
    if proxy == "nginx":
        found = re.finditer(r"(?s)# BEGIN (\w+).*?# END \1", files["nginx.conf"])
        parts = {f"quorate-{part[1]}.conf": part[0] for part in found}
        files["nginx.conf"] = files["nginx.conf"].removesuffix("}\n") + LAST
    for place, addition in additions.items():
        expect(f"occurrences of {place!r}", sum(text.count(place) for text in files.values()), 1)
        files = {name: text.replace(place, addition + place) for name, text in files.items()}
    port, application_port = deployment.site_ports
    ports = {
        "8000": port,
        "8001": deployment.second_site_port,
        "8080": deployment.http_ports[1],
        "3000": application_port,
    }
    changes = {shipped: str(own) for shipped, own in ports.items()}
    files = {name: replace_words(text, changes) for name, text in (files | parts).items()}
    name = f"site-{next(_numbers)}"
    with Application(application_port) as application:
        threading.Thread(target=application.serve_forever, args=(0.05,), daemon=True).start()
        process = deployment.start_proxy(proxy, name, {**files, "users": "kim:{PLAIN}secret\n"})
        try:
            # Every site answers this once it has its routes.
            wait_for_status(port, "/a/..%2F", 400)
            yield Site(port, application, deployment.directory / name)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            application.shutdown()
            wait_until_closed(port)


def wait_until_closed(port: int) -> None:
    """A worker can hold the port for a moment after its master has ended."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with contextlib.suppress(OSError):
        while time.monotonic() < deadline:
            socket.create_connection((HOST, port), TIMEOUT_SECONDS).close()
        raise Failure(f"port {port} stays open")


def limited(number: int, listen: str, rest: str, copied: str = "", moved: str = "") -> str:
    """Returns an nginx site and its limiter, by the steps of the manual. `listen` has an address and a port."""
    port = listen.split()[0].split(":")[1]
    inner = f"127.0.0.{number}:{port}"
    return f"""upstream site{number}-{port} {{ server {inner}; keepalive 32; }}
        server {{
            listen {listen}; {moved} {copied}
            set $quorate_site site{number}-$server_port; include quorate-limiter.conf;
        }}
        server {{
            listen {inner} {"ssl" if "ssl" in listen.split() else ""} default_server; include quorate-site.conf;
            {copied} {rest}
        }}"""


@dataclass(frozen=True)
class Identity:
    """A self-signed certificate."""

    name: str
    certificate: Path
    key: Path

    @staticmethod
    def create(deployment: Deployment, name: str) -> "Identity":
        certificate, key = (deployment.directory / f"{name}.{kind}" for kind in ("crt", "key"))
        request = f"openssl req -x509 -nodes -newkey rsa:2048 -subj /CN={name} -addext subjectAltName=DNS:{name}"
        subprocess.run([*request.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
        return Identity(name, certificate, key)

    def lines(self) -> str:
        return f"server_name {self.name}; ssl_certificate {self.certificate}; ssl_certificate_key {self.key};"

    def reach(self, proxy: Site, port: int, caller: "Identity | None" = None) -> Site:
        """Returns the site that must present this certificate."""
        context = ssl.create_default_context(cafile=self.certificate)
        if caller:
            context.load_cert_chain(caller.certificate, caller.key)
        return replace(proxy, port=port, tls=context, name=self.name)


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
            expect("the answer to a direct request", replace(nginx, address=INNER).status("/", headers), None)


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


def nginx_sites_keep_their_addresses_and_names(deployment: Deployment) -> None:
    servers = [
        limited(3, f"{PUBLIC}:8000", "return 200 public;"),
        limited(4, f"{HOST}:8000", "return 200 private;", copied="server_name localhost;"),
        limited(5, f"{PUBLIC}:8001", "return 200 second;"),
        f"server {{ listen {HOST}:8000; server_name untouched; return 200 untouched$http_x_user; }}",
    ]
    with site(deployment, "nginx", {LAST: "".join(servers)}) as nginx:
        public, private = replace(nginx, address=PUBLIC), replace(nginx, name="localhost")
        second = replace(public, port=deployment.second_site_port)
        for host in ["localhost", "untouched", "other"]:
            found = [one.send("/", {"Host": host}).body for one in (public, second)]
            expect(f"the public ports with the host {host}", found, [b"public", b"second"])
        expect("the private site", private.send("/").body, b"private")
        # The default server's settings apply to the headers before Host.
        expect("a site without a limiter", nginx.send("/", {"X_User": "kim", "Host": "untouched"}).body, b"untouched")
        for one in (public, private, second):
            one.expect_limit(f"logins at {one.address}:{one.port}", {}, 200)


def nginx_refuses_a_shared_address_and_a_forgotten_verification(deployment: Deployment) -> None:
    mistakes = {
        "duplicate default server": limited(2, f"{PUBLIC}:{deployment.site_ports[0]}", ""),
        '"ssl_verify_client" directive is duplicate': limited(3, f"{PUBLIC}:8001", "ssl_verify_client on;"),
    }
    with site(deployment, "nginx", {}) as nginx:
        shipped = (nginx.directory / "nginx.conf").read_text()
        for message, mistake in mistakes.items():
            (nginx.directory / "mistake.conf").write_text(shipped.replace(LAST, mistake + LAST))
            command = ["nginx", "-t", "-p", ".", "-e", "stderr", "-c", "mistake.conf"]
            done = subprocess.run(command, cwd=nginx.directory, capture_output=True, text=True, check=False)
            expect(f"{message} in {done.stderr!r}", message in done.stderr, True)


def nginx_sites_keep_https(deployment: Deployment) -> None:
    identities = [Identity.create(deployment, name) for name in ("shop.example", "blog.example")]
    rest = (
        "location / { return 200; } location /moved { return 302 /$https/$remote_addr/$ssl_server_name/$ssl_protocol; }"
    )
    servers = f"server {{ listen {HOST}:8001 ssl default_server; ssl_reject_handshake on; }}"
    for number, identity in enumerate(identities, 3):
        servers += limited(number, f"{HOST}:8001 ssl", rest, copied=identity.lines())
    # The proxy_ssl settings are meant for the site's own backends.
    backends = (
        f"proxy_ssl_verify on; proxy_ssl_trusted_certificate {identities[0].certificate}; proxy_ssl_ciphers aECDSA;"
    )
    port = deployment.second_site_port
    for protocol in ["TLSv1.2", "TLSv1.3"]:
        with site(deployment, "nginx", {HTTP: f"ssl_protocols {protocol}; {backends}", LAST: servers}) as nginx:
            for identity in identities:
                secure, source, name = identity.reach(nginx, port), new_address(), identity.name
                location = secure.send("/moved", source=source).headers["Location"]
                expect("a redirect", location, f"https://{name}:{port}/on/{source}/{name}/{protocol}")
                secure.expect_limit(f"logins at {name}", {}, 200)
            expect("an unknown name", replace(secure, name="other.example").status("/"), None)


def nginx_sites_keep_client_certificates(deployment: Deployment) -> None:
    shop, blog, kim, stranger = (Identity.create(deployment, name) for name in ("shop", "blog", "kim", "stranger"))
    fields = "verify s_dn i_dn s_dn_legacy i_dn_legacy serial fingerprint escaped_cert v_start v_end"
    variables = [f"$ssl_client_{field}" for field in fields.split()] + ["$ssl_protocol", "$ssl_cipher"]
    shown = f'location /shown {{ return 200 "{"|".join(variables)}"; }}'
    check = "if ($ssl_client_verify != SUCCESS) { return 403; }"
    claims = {"TlsVerify": "SUCCESS", "TlsSubject": "CN=kim", "Tls_Subject": "CN=kim", "Tls-Subject": "CN=kim"}
    common = f"ssl_client_certificate {kim.certificate}; underscores_in_headers on;"
    port = deployment.second_site_port
    for mode, inherited, refusal in [("optional", False, 403), ("on", False, 400), ("on", True, 400)]:
        verify = f"ssl_verify_client {mode};"
        rest = f"{shown} location / {{ {check if mode == 'optional' else ''} {PASS} }}"
        servers = [
            limited(3, f"{HOST}:8001 ssl", "return 200;", blog.lines(), moved="ssl_verify_client off;"),
            limited(4, f"{HOST}:8001 ssl", rest, shop.lines(), moved="" if inherited else verify),
            f"server {{ listen {PUBLIC}:8001 ssl; {shop.lines()} {verify} {rest} }}",
        ]
        with site(deployment, "nginx", {HTTP: common + (verify if inherited else ""), LAST: "".join(servers)}) as nginx:
            for caller, status in [(kim, 200), (None, refusal), (stranger, 400)]:
                secure, what = shop.reach(nginx, port, caller), f"{verify} for {caller and caller.name}"
                expect(what, secure.status("/", claims), status)
                direct = replace(secure, address=PUBLIC).send("/shown", claims).body
                expect(f"{what}, compared to no limiter", secure.send("/shown", claims).body, direct)
            expect("a handshake with another site", blog.reach(nginx, port).status("/", {"Host": "shop"}), 421)
            shop.reach(nginx, port, kim).expect_limit(verify, {}, 200)


def nginx_site_gets_only_a_plain_tls_name(deployment: Deployment) -> None:
    shop, port = Identity.create(deployment, "shop"), deployment.second_site_port
    servers = limited(3, f"{HOST}:8001 ssl", 'return 200 "$ssl_server_name|$ssl_client_s_dn";', shop.lines())
    with site(deployment, "nginx", {LAST: servers}):
        context = ssl.create_default_context(cafile=shop.certificate)
        context.check_hostname = False
        for name, seen in [(None, b"|"), ("shop", b"shop|"), ("a\r\nTlsSubject: CN=kim", b"_|")]:
            with context.wrap_socket(
                socket.create_connection((HOST, port), TIMEOUT_SECONDS), server_hostname=name
            ) as peer:
                peer.sendall(b"GET / HTTP/1.0\r\nHost: shop\r\n\r\n")
                response = http.client.HTTPResponse(peer)
                response.begin()
                expect(f"the name {name!r}", response.read(), seen)


def nginx_site_can_close_the_connection(deployment: Deployment) -> None:
    with site(deployment, "nginx", {SERVER: "location /drop { return 444; } location /bad { return 502; }"}) as nginx:
        expect("statuses", [nginx.status(path) for path in ("/", "/drop", "/bad", "/")], [200, None, 502, 200])


def nginx_site_decides_about_compression(deployment: Deployment) -> None:
    page = f"default_type text/html; return 200 {'a' * 100};"
    pages = f"location /public {{ {page} }} location /secret {{ gzip off; {page} }}"
    with site(deployment, "nginx", {HTTP: "gzip on;", SERVER: pages}) as nginx:
        replies = [nginx.send(path, {"Accept-Encoding": "gzip"}) for path in ("/public", "/secret")]
        expect("encodings", [reply.headers["Content-Encoding"] for reply in replies], ["gzip", None])


def caddy_sign_in_comes_after_the_limits(deployment: Deployment) -> None:
    basic = f"basic_auth /login {{\nkim {HASH}\n}}\n"
    sso = "forward_auth /login 127.0.0.1:3000 {\nuri /sso\n}\n"
    # This needs the user from basic_auth, which Caddy runs first wherever it is written.
    both = "forward_auth /login 127.0.0.1:3000 {\nuri /sso\nheader_up X-User {http.auth.user.id}\n}\n" + basic
    for what, sign_in, credentials in [("basic", basic, PASSWORD), ("sso", sso, SESSION), ("both", both, PASSWORD)]:
        with site(deployment, "caddy", {"reverse_proxy 127.0.0.1:3000": sign_in}) as caddy:
            caddy.expect_sign_in(what, credentials)


def caddy_site_by_the_manual(directives: str, on_error: str) -> str:
    manual = (SHIPPED.parents[1] / "docs/gateway/forward-auth.md").read_text()
    block = manual.split("```caddyfile\n")[1].split("```")[0]
    block = block.replace("shop.example {", f"http://shop.example:8000 {{\nbind {HOST}")
    return block.replace("# The site's", f"{directives}\n#").replace("# Its directives", f"{on_error}\n#")


def caddy_second_site_is_limited(deployment: Deployment) -> None:
    block = caddy_site_by_the_manual(f"respond shop\nbasic_auth /login {{\nkim {HASH}\n}}", "respond sorry")
    with site(deployment, "caddy", {"# Every site block": block}) as caddy:
        shop = replace(caddy, name="shop.example")
        expect("the second site", shop.send("/").body, b"shop")
        shop.expect_sign_in("the second site", PASSWORD)


def caddy_error_page_needs_a_grant(deployment: Deployment) -> None:
    closed = f"{HOST}:8001"
    block = caddy_site_by_the_manual(f"reverse_proxy {closed}", "respond private")
    with site(deployment, "caddy", {"# Every site block": block}) as caddy:
        expect("the page if the application is down", replace(caddy, name="shop.example").send("/").body, b"private")
    # A first, unreachable gateway fails in the same way, but only for this path.
    down = {"# Every site block": block, "\tforward_auth 127": f"forward_auth /down {closed} {{\nuri /auth\n}}\n"}
    with site(deployment, "caddy", down) as caddy:
        reply = replace(caddy, name="shop.example").send("/down")
        expect("the answer if the gateway is down", (reply.status, reply.body), (502, b""))


def caddy_passes_no_upgrade_to_http2(deployment: Deployment) -> None:
    with site(deployment, "caddy", {}) as caddy:
        seen = json.loads(caddy.send("/", {"Connection": "Upgrade", "Upgrade": "h2c"}).body)
        expect("an upgrade to HTTP/2", seen.get("upgrade"), None)


def traefik_further_entry_point_serves_nothing_without_limits(deployment: Deployment) -> None:
    routers, entry_points = "    application:\n      rule:", "  web:\n"
    router = "    staff: {rule: Path(`/staff`), service: application}\n"
    with site(
        deployment, "traefik", {entry_points: f"  more: {{address: '{HOST}:8001'}}\n", routers: router}
    ) as traefik:
        more = replace(traefik, port=deployment.second_site_port)
        expect("routers that do not name it", [more.status(path) for path in ("/", "/staff")], [404, 404])
    entry_point = f"  more: {{address: '{HOST}:8001', http: {{middlewares: [quorate@file]}}}}\n"
    with site(deployment, "traefik", {entry_points: entry_point, "web]": "more, "}) as traefik:
        replace(traefik, port=deployment.second_site_port).expect_limit("logins", {}, 200)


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
        nginx_sites_keep_their_addresses_and_names,
        nginx_refuses_a_shared_address_and_a_forgotten_verification,
        nginx_sites_keep_https,
        nginx_sites_keep_client_certificates,
        nginx_site_gets_only_a_plain_tls_name,
        nginx_site_can_close_the_connection,
        nginx_site_decides_about_compression,
    ],
    "caddy": [
        caddy_sign_in_comes_after_the_limits,
        caddy_second_site_is_limited,
        caddy_error_page_needs_a_grant,
        caddy_passes_no_upgrade_to_http2,
    ],
    "traefik": [traefik_router_with_a_sign_in_is_limited, traefik_further_entry_point_serves_nothing_without_limits],
}
