"""Tests rules by xDS, and traces, with real Envoy and with servers that share no code with the gateway.

`just test-xds` installs what it needs. The discovery and trace messages come from their projects' own packages.
"""

import argparse
import contextlib
import importlib
import queue
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from check import expect
from deployment import HOST, TIMEOUT_SECONDS, Deployment, send, wait_for_status

grpc = importlib.import_module("grpc")
ads = importlib.import_module("envoy.service.discovery.v3.ads_pb2_grpc")
discovery = importlib.import_module("envoy.service.discovery.v3.discovery_pb2")
traces = importlib.import_module("opentelemetry.proto.collector.trace.v1.trace_service_pb2")

PORT, XDS_PORT, COLLECTOR_PORT = 24020, 24032, 24033
TYPE_URL = "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig"
GATEWAYS = 2


class XdsServer:
    """Sends the latest set on every stream, and requires a client certificate."""

    def __init__(self, directory: Path, first: Any) -> None:
        self.latest, self.lock = first, threading.Lock()
        self.streams: list[queue.Queue[Any]] = []
        self.requests: queue.Queue[Any] = queue.Queue()
        key, certificate = ((directory / name).read_bytes() for name in ["xds.key", "xds.crt"])
        credentials = grpc.ssl_server_credentials([(key, certificate)], (directory / "ca.crt").read_bytes(), True)
        self.server = grpc.server(ThreadPoolExecutor(8))
        ads.add_AggregatedDiscoveryServiceServicer_to_server(self, self.server)
        self.server.add_secure_port(f"{HOST}:{XDS_PORT}", credentials)
        self.server.start()

    def StreamAggregatedResources(self, requests: Iterator[Any], context: Any) -> Iterator[Any]:
        def record() -> None:
            with contextlib.suppress(grpc.RpcError):
                for request in requests:
                    self.requests.put(request)

        self.requests.put(next(requests))
        threading.Thread(target=record, daemon=True).start()
        stream: queue.Queue[Any] = queue.Queue()
        context.add_callback(lambda: stream.put(None))
        with self.lock:
            self.streams.append(stream)
            stream.put(self.latest)
        yield from iter(stream.get, None)

    def DeltaAggregatedResources(self, _: Iterator[Any], context: Any) -> None:
        context.abort(grpc.StatusCode.UNIMPLEMENTED, "only whole sets")

    def publish(self, response: Any) -> None:
        with self.lock:
            self.latest = response
            for stream in self.streams:
                stream.put(response)

    def received(self, each: int) -> set[tuple[str, str, str, bool]]:
        """Waits for `each` requests of every gateway. Returns their nodes, versions, nonces, and whether they reject."""
        requests = [self.requests.get(timeout=TIMEOUT_SECONDS) for _ in range(each * GATEWAYS)]
        return {(one.node.id, one.version_info, one.response_nonce, one.HasField("error_detail")) for one in requests}

    def stop(self) -> None:
        self.server.stop(None).wait()


def collect_spans() -> queue.Queue[Any]:
    spans: queue.Queue[Any] = queue.Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = traces.ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
            for scope in (scope for resource in request.resource_spans for scope in resource.scope_spans):
                for span in scope.spans:
                    spans.put(span)
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            pass

    threading.Thread(target=HTTPServer((HOST, COLLECTOR_PORT), Handler).serve_forever, daemon=True).start()
    return spans


def create_certificates(directory: Path) -> None:
    for name in ["ca", "xds", "gateway"]:
        command = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name}.crt"
        if name != "ca":
            command += f" -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{name}"
        subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)


def run(deployment: Deployment, rules: Any, stack: contextlib.ExitStack) -> None:
    def rule_set(version: str, limit: int, unit: str = "DAY") -> Any:
        descriptor = {"key": "api_key", "rate_limit": {"unit": unit, "requests_per_unit": limit}}
        response = discovery.DiscoveryResponse(version_info=version, nonce=f"n{version}", type_url=TYPE_URL)
        response.resources.add().Pack(rules.RateLimitConfig(name="site", domain="site", descriptors=[descriptor]))
        return response

    def expect_limit(key: str, limit: int) -> None:
        ports = deployment.proxy_ports * 5
        statuses = [send(port, "GET", "/api/orders", {"X-Api-Key": key}).status for port in ports]
        expect(f"statuses {key}", statuses, [200] * limit + [429] * (len(ports) - limit))
        print(f"ok the limit is {limit} {key}", flush=True)

    directory, spans = deployment.directory, collect_spans()
    create_certificates(directory)
    deployment.start_cluster()
    deployment.start_gateways(
        {
            "CONFIG_TYPE": "GRPC_XDS_SOTW",
            "CONFIG_GRPC_XDS_NODE_ID": "edge",
            "CONFIG_GRPC_XDS_SERVER_URL": f"{HOST}:{XDS_PORT}",
            "CONFIG_GRPC_XDS_SERVER_USE_TLS": "true",
            "CONFIG_GRPC_XDS_SERVER_TLS_CACERT": str(directory / "ca.crt"),
            "CONFIG_GRPC_XDS_SERVER_TLS_SAN": "xds",
            "CONFIG_GRPC_XDS_CLIENT_TLS_CERT": str(directory / "gateway.crt"),
            "CONFIG_GRPC_XDS_CLIENT_TLS_KEY": str(directory / "gateway.key"),
            "TRACING_ENABLED": "true",
            "TRACING_SAMPLING_RATE": "0",
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{HOST}:{COLLECTOR_PORT}",
        }
    )
    deployment.start_proxies("envoy")
    wait_for_status(deployment.http_ports[0], "/livez", 200)
    expect("health without rules", send(deployment.http_ports[0], "GET", "/healthcheck").status, 500)

    server = XdsServer(directory, rule_set("1", 3))
    stack.callback(server.stop)
    expect("first requests", server.received(2), {("edge", "", "", False), ("edge", "1", "n1", False)})
    for port in deployment.http_ports:
        wait_for_status(port, "/healthcheck", 200)
    for port in deployment.proxy_ports:
        wait_for_status(port, "/", 200)
    expect_limit("at first", 3)

    server.publish(rule_set("2", 5))
    expect("answers to a change", server.received(1), {("edge", "2", "n2", False)})
    expect_limit("after a change", 5)

    server.publish(rule_set("3", 9, "UNKNOWN"))
    expect("answers to a mistake", server.received(1), {("edge", "2", "n3", True)})
    expect_limit("after a rejection", 5)

    server.stop()
    expect_limit("without the server", 5)
    server = XdsServer(directory, rule_set("4", 7))
    stack.callback(server.stop)
    expect("requests after a restart", server.received(2), {("edge", "", "", False), ("edge", "4", "n4", False)})
    expect_limit("after a restart", 7)

    trace, parent = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
    headers, body = {"traceparent": f"00-{trace}-{parent}-01"}, b'{"policy": "site-login", "key": "traced"}'
    expect("a traced check", send(deployment.http_ports[0], "POST", "/v1/check", headers, body=body).status, 200)
    span = spans.get(timeout=TIMEOUT_SECONDS)
    expect("the only span", (span.trace_id.hex(), span.parent_span_id.hex(), spans.qsize()), (trace, parent, 0))
    print(f"ok the span {span.name} continues its trace")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory of quorated, quorate and quorate-gateway")
    own = Path(__file__).resolve().parents[2] / "crates" / "gateway" / "proto" / "rules.proto"
    parser.add_argument("--rules", type=Path, default=own, help="RateLimitConfig, such as envoyproxy/ratelimit's own")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-xds-")))
        flags = [f"-I{options.rules.parent}", f"--python_out={directory}", str(options.rules)]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *flags], check=True)
        sys.path.append(str(directory))
        deployment = Deployment(options.binaries.resolve(), directory, PORT, stack.callback)
        try:
            run(deployment, importlib.import_module(f"{options.rules.stem}_pb2"), stack)
        except BaseException:
            print(*deployment.log_tails(), sep="\n")
            raise


if __name__ == "__main__":
    main()
