// The client's own HTTP/1.1, against servers that write raw bytes.
"use strict";

const assert = require("node:assert/strict");
const { Buffer } = require("node:buffer");
const { execFile } = require("node:child_process");
const diagnostics = require("node:diagnostics_channel");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { mkdtemp, rm } = require("node:fs/promises");
const http = require("node:http");
const https = require("node:https");
const net = require("node:net");
const { tmpdir } = require("node:os");
const { join } = require("node:path");
const { PerformanceObserver } = require("node:perf_hooks");
const { test } = require("node:test");
const { promisify } = require("node:util");
const { Client } = require("..");
const { ResponseParser } = require("../lib/http/response-parser.js");
const { isTraced } = require("../lib/http/runtime.js");
const { until } = require("./cluster.js");

const run = promisify(execFile);
const bytes = (text) => Buffer.from(text).toString("latin1");
const grant = (key) => JSON.stringify({ allowed: true, limits: [{ key }] });
const sized = (body, headers = "") => `HTTP/1.1 200 OK\r\n${headers}Content-Length: ${Buffer.byteLength(body)}\r\n\r\n${body}`;

/** Returns what a parser makes of `pieces`. */
function parse(...pieces) {
  const seen = { body: "" };
  const parser = new ResponseParser({ start: (status, headers) => Object.assign(seen, { status, headers }), read: (text) => (seen.body += text) });
  for (const piece of pieces) parser.feed(piece);
  return { ...seen, isDone: parser.isDone, keepsAlive: parser.keepsAlive };
}

/** Starts a server that calls `answer` for each request, and returns a client of it. */
async function start(context, answer, options) {
  const sockets = [];
  const server = net.createServer((socket) => {
    sockets.push(socket.on("error", () => {}));
    socket.on("data", (request) => answer(socket, JSON.parse(request.toString().split("\r\n\r\n")[1]).limits[0].key));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => server.close() && sockets.forEach((socket) => socket.destroy()));
  const client = new Client({ url: `http://127.0.0.1:${server.address().port}`, timeoutMs: 60_000, ...options });
  return { sockets, check: async (key) => (await client.check("p", key)).limits[0].key };
}

test("a response is the same wherever its bytes are split", () => {
  const [one, two] = [bytes("é€😀").slice(0, 3), bytes("é€😀").slice(3)];
  const chunked = `Transfer-Encoding: Chunked\r\n\r\n3;a=b\r\n${one}\r\n0000000000000006\r\n${two}\r\n0\r\nTrailer: x\r\n\r\n`;
  const early = "\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n";
  for (const [framing, header] of [[chunked, { "transfer-encoding": "Chunked" }], [`content-length:9\r\n\r\n${one}${two}`, { "content-length": "9" }]]) {
    const text = `${early}HTTP/1.1 429\r\nRateLimit: a\r\nratelimit:\tb \r\nRetry-After: 1\r\nRetry-After: 2\r\n${framing}`;
    const headers = { ratelimit: "a, b", "retry-after": "1", ...header };
    const expected = { status: 429, headers, body: "é€😀", isDone: true, keepsAlive: true };
    assert.deepEqual(parse(...text), expected);
    for (let at = 0; at < text.length; at++) {
      assert.deepEqual(parse(text.slice(0, at), text.slice(at)), expected);
      assert.equal(parse(text.slice(0, at)).isDone, false);
    }
  }
});

test("a connection is kept only after a response with a certain end", () => {
  for (const [text, expected] of [
    ["HTTP/1.1 204 No Content\r\n\r\n", true],
    ["HTTP/1.0 200 OK\r\nConnection: Keep-Alive\r\nContent-Length: 0\r\n\r\n", true],
    ["HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n", false],
    [sized("a", "Connection: Close\r\n"), false],
    ["HTTP/1.1 200 OK\r\n\r\na", false],
    ["HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\na", false],
    ["HTTP/1.1 200 OK\r\nTransfer-Encoding: identity, chunked\r\n\r\n0\r\n\r\n", true],
    ["HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: a,\r\n close\r\n\r\n", false],
    [sized("a") + sized("b"), false],
  ]) {
    assert.equal(parse(text).keepsAlive, expected, text);
  }
});

test("a malformed or endless head is an error", () => {
  const chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
  for (const [text, message] of [
    ["\0\0", /not HTTP/],
    ["HTTP/1.1 200 OK\n\n", /carriage return/],
    [sized("a", "A: b\nTransfer-Encoding: chunked\r\n"), /carriage return/],
    [sized("a", "A: b\r\r\n"), /carriage return/],
    [`${chunked}1;a\nb\r\n`, /carriage return/],
    ["HTTP/1.1 200 OK\r\nContent-Length: 1\xa0\r\n\r\na", /length is invalid/],
    ["HTTP/1.1 101 Switching Protocols\r\n\r\n", /another protocol/],
    ["HTTP/1.1 20 OK\r\n\r\n", /no status/],
    [sized("a", "Content-Length: 2\r\n"), /length is invalid/],
    [sized("a", "Transfer-Encoding: chunked\r\n"), /transfer encoding/],
    [sized("a", "Transfer-Encoding : chunked\r\n"), /no name/],
    [sized("a", "text\r\n"), /no name/],
    [`${chunked}-1\r\n`, /no size/],
    [`${chunked}1\r\nab\r\n`, /exceeds its size/],
    [chunked + "1".repeat(70_000), /too large/],
    [`HTTP/1.1 200 OK\r\n${"a: b\r\n".repeat(12_000)}`, /too large/],
  ]) {
    assert.throws(() => parse(text), message);
  }
});

test("calls share a connection, and a surplus response reaches no later call", async (context) => {
  const { sockets, check } = await start(context, (socket, key) => socket.write(sized(grant(key)) + (key === "twice" ? sized(grant("surplus")) : "")));
  assert.deepEqual([await check("a"), await check("é😀"), await check("twice"), sockets.length], ["a", "é😀", "twice", 1]);
  assert.equal(await check("b"), "b");
  sockets[1].write("HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n");
  assert.deepEqual([await check("c"), sockets.length], ["c", 3]);
});

test("a body may end with its connection, unless it has a length", async (context) => {
  const { check } = await start(context, (socket, key) => socket.end(key === "cut" ? sized(grant(key)).slice(0, -1) : `HTTP/1.0 200 OK\r\n\r\n${grant(key)}`));
  assert.equal(await check("a"), "a");
  await assert.rejects(check("cut"), { code: "unavailable", mayHaveCharged: true });
});

test("a body that ends within a character is no decision", async (context) => {
  const { check } = await start(context, (socket, key) => socket.end(`HTTP/1.0 200 OK\r\n\r\n${grant(key)}\xe2`, "latin1"));
  await assert.rejects(check("a"), { code: "protocol" });
});

test("a connection is not used within a second of the server's idle timeout", async (context) => {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const { sockets, check } = await start(context, (socket, key) => socket.write(sized(grant(key), "Keep-Alive: timeout=2\r\n")));
  const counts = [];
  for (const idleMs of [0, 1000, 1001]) {
    now += idleMs;
    await check("a");
    counts.push(sockets.length);
  }
  assert.deepEqual(counts, [1, 1, 2]);
  await until(() => sockets[0].readableEnded);
});

test("a subscriber of node:http's diagnostics sees each request", async (context) => {
  const { check } = await start(context, (socket, key) => socket.write(sized(grant(key))));
  const paths = [];
  const record = ({ request }) => paths.push(request.path);
  diagnostics.subscribe("http.client.request.start", record);
  context.after(() => diagnostics.unsubscribe("http.client.request.start", record));
  assert.deepEqual([await check("a"), paths], ["a", ["/v1/check"]]);
});

test("with nodeHttp, a PerformanceObserver sees each request", async (context) => {
  const { check } = await start(context, (socket, key) => socket.write(sized(grant(key))), { nodeHttp: true });
  const names = [];
  const observer = new PerformanceObserver((list) => names.push(...list.getEntries().map((entry) => entry.name)));
  observer.observe({ type: "http" });
  context.after(() => observer.disconnect());
  await check("a");
  await until(() => names.length > 0);
  assert.deepEqual(names, ["HttpClient"]);
});

test("both kinds of connection accept the same versions in a status line", async (context) => {
  for (const nodeHttp of [false, true]) {
    const { check } = await start(context, (socket, version) => socket.end(sized(grant(version)).replace("1.1", version)), { nodeHttp });
    for (const version of ["0.9", "1.0", "2.0"]) assert.equal(await check(version), version);
    await assert.rejects(check("3.0"), { code: "unavailable" });
  }
});

test("a patch of node:http or of its agents is noticed, and an unchanged Node is not taken for one", () => {
  const { prototype: request } = http.ClientRequest;
  const places = [[https, "request"], [request, "_storeHeader"], [request, "end"], [http.Agent.prototype, "createConnection"], [https.Agent.prototype, "createConnection"]];
  for (const [owner, name] of places) {
    const own = owner[name];
    assert.equal(isTraced(), false);
    owner[name] = new Proxy(own, {});
    assert.equal(isTraced(), true, name);
    owner[name] = own;
  }
});

test("TLS verifies the CA and the name, and resumes its session", async (context) => {
  const directory = await mkdtemp(join(tmpdir(), "quorate-"));
  context.after(() => rm(directory, { recursive: true }));
  const quorate = (line) => run(join(process.env.QUORATE_BINARIES, "quorate"), line.split(" "), { cwd: directory });
  await quorate("cert init --dir .");
  await quorate("cert server gateway --host localhost --dir .");
  const [cert, key] = ["gateway.crt", "gateway.key"].map((name) => readFileSync(join(directory, name)));
  const names = [];
  const server = https.createServer({ cert, key }, (request, response) => request.resume().on("end", () => response.setHeader("connection", "close").end(grant("k"))));
  await once(server.on("secureConnection", (socket) => names.push(socket.isSessionReused() || socket.servername)).listen(0, "127.0.0.1"), "listening");
  context.after(() => server.close().closeAllConnections());
  const outcome = async (host, env) => {
    const program = `const client = new (require("..").Client)({ url: "https://${host}:${server.address().port}", timeoutMs: 60000 });
      client.check("p", "k").then(() => client.check("p", "k")).then((it) => console.log(it.allowed), (error) => console.log(error.code));`;
    return (await run(process.execPath, ["--eval", program], { cwd: __dirname, env: { XDG_CACHE_HOME: process.env.XDG_CACHE_HOME, ...env } })).stdout.trim();
  };
  const trusting = { NODE_EXTRA_CA_CERTS: join(directory, "ca.crt") };
  assert.deepEqual([await outcome("localhost", trusting), names], ["true", ["localhost", true]]);
  assert.deepEqual([await outcome("localhost", {}), await outcome("127.0.0.1", trusting)], ["forbidden", "forbidden"]);
});
