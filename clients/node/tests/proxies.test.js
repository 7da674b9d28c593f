// How a limiter is told its proxies, and the address that it then finds.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const http = require("node:http");
const path = require("node:path");
const { test } = require("node:test");
const express = require("express");
const express4 = require("express4");
const Fastify = require("fastify");
const { addressKey, expressMiddleware, fastifyHook, requestLimiter } = require("..");
const ADDRESSES = require("../../../tests/vectors/addresses.json");
const PRIVATE = require("../../../tests/vectors/private-addresses.json");
const { serve } = require("./cluster.js");
const { captureWarnings } = require("./warnings.js");

const FORGED = { "x-forwarded-for": "192.0.2.1, 198.51.100.7" };
const client = { check: async (_, key) => ({ allowed: true, headers: { "x-key": key } }) };
const from = (remoteAddress, forwarded) => ({ socket: { remoteAddress }, headers: { "x-forwarded-for": forwarded } });
let now = 0;

/** Captures warnings, on a clock that is a minute past those of earlier ones. */
function freshLog(context) {
  now += 60_000;
  context.mock.method(performance, "now", () => now);
  return captureWarnings(context);
}

/** Returns the key of a request, or the message of its 500. */
async function keyOf(url, headers = FORGED) {
  const response = await fetch(url, { headers });
  return response.status === 500 ? response.text() : response.headers.get("x-key");
}

const withExpress = (framework) => (context, trusted, options) => {
  const app = framework().set("env", "test");
  if (trusted !== undefined) app.set("trust proxy", trusted);
  // A mounted application has settings of its own.
  return serve(context, app.use(framework().use(expressMiddleware({ client, policy: "p", ...options }), (_, response) => response.end())));
};

function withFastify(context, trustProxy, options) {
  const app = Fastify({ trustProxy, forceCloseConnections: true }).addHook("onRequest", fastifyHook({ client, policy: "p", ...options }));
  context.after(() => app.close());
  return app.listen({ host: "127.0.0.1", port: 0 });
}

for (const [name, start] of [["Express 4", withExpress(express4)], ["Express 5", withExpress(express)], ["Fastify", withFastify]]) {
  test(`${name}: a limiter by address fails unless it is told its proxies`, async (context) => {
    freshLog(context);
    assert.match(await keyOf(await start(context, undefined)), /must be told its proxies.*trustedProxies/);
    assert.match(await keyOf(await start(context, undefined, { key: (request) => addressKey(request) })), /must be told its proxies/);
    for (const trusted of [true, (_, hop) => hop < 1, "0.0.0.0/1, 128.0.0.0/1", "2000::/3"]) {
      assert.match(await keyOf(await start(context, trusted)), /callers could choose their address/, `${trusted}`);
    }
    assert.equal(await keyOf(await start(context, "127.0.0.1")), "198.51.100.7");
    assert.equal(await keyOf(await start(context, undefined, { key: () => "k" })), "k");
  });

  test(`${name}: the limiter's own list overrides the framework's, also in a key function`, async (context) => {
    freshLog(context);
    for (const key of [undefined, (request) => addressKey(request)]) {
      assert.equal(await keyOf(await start(context, true, { key, trustedProxies: ["127.0.0.0/8"] })), "198.51.100.7");
      assert.equal(await keyOf(await start(context, true, { key, trustedProxies: [] })), "127.0.0.1");
    }
  });

  test(`${name}: an unlisted proxy is reported`, async (context) => {
    for (const [trusted, forwarded, isReported] of [
      ["10.0.0.0/8", "192.0.2.7", true],
      ["10.0.0.0/8", undefined, false],
      ["127.0.0.1", "198.51.100.1, 192.0.2.7", false],
      ["127.0.0.1", "127.0.0.1", false],
      ["127.0.0.1", "192.0.2.7, 10.1.1.1", true],
      ["127.0.0.1", "10.1.1.1", false],
      ["127.0.0.1, 10.0.0.0/8", "192.0.2.7, 10.1.1.1", false],
    ]) {
      for (const url of [await start(context, trusted), await start(context, undefined, { trustedProxies: trusted })]) {
        const warnings = freshLog(context);
        await keyOf(url, forwarded ? { "x-forwarded-for": forwarded } : {});
        assert.deepEqual(warnings.map((line) => line.includes("not a trusted proxy")), isReported ? [true] : [], `${trusted} ${forwarded}`);
      }
    }
  });
}

test("Express's explicit false means no proxies, and a number of hops is refused", async (context) => {
  freshLog(context);
  for (const start of [withExpress(express4), withExpress(express)]) {
    assert.equal(await keyOf(await start(context, false)), "127.0.0.1");
    for (const hops of [1, 2]) assert.match(await keyOf(await start(context, hops)), /a number of hops/);
  }
});

test("Fastify's number of hops is refused, also in a plugin", async (context) => {
  assert.match(await keyOf(await withFastify(context, 1)), /a number of hops/);
  const app = Fastify({ trustProxy: 1 }).register(async (plugin) => plugin.get("/", { onRequest: fastifyHook({ client, policy: "p" }) }, assert.fail));
  assert.match((await app.inject("/")).body, /a number of hops/);
});

test("a list that trusts everyone, or is no list, is refused at the start", () => {
  for (const trustedProxies of [true, 1, null, "*", ["0.0.0.0/0"], "::/0", ["::ffff:0:0/96"], ["10.0.0.0/33"], ["proxy.example.com"]]) {
    assert.throws(() => expressMiddleware({ client, policy: "p", trustedProxies }), { name: "TypeError", message: /^trustedProxies/ });
  }
});

test("the limiter's own reading of X-Forwarded-For matches the shared vectors", (context) => {
  freshLog(context);
  for (const { address, key } of ADDRESSES) assert.equal(addressKey(from("::ffff:10.0.0.1", address), "10.0.0.0/8"), key ?? "10.0.0.1", address);
  assert.equal(addressKey(from("fd00::1", "192.0.2.1, unknown, 10.0.0.2"), ["10.0.0.0/8", "fd00::/8"]), "10.0.0.2");
  for (const [addresses, count] of [[PRIVATE.private, 1], [PRIVATE.public, 0]]) {
    for (const address of addresses) {
      const warnings = freshLog(context);
      addressKey(from(address, "198.51.100.7"), []);
      assert.equal(warnings.length, count, address);
    }
  }
});

test("an address that the application has replaced is the key", async (context) => {
  const hide = (request, _, next) => Object.defineProperty(request, "ip", { value: "pseudonym" }) && next();
  const app = express().set("trust proxy", "127.0.0.1").use(hide, expressMiddleware({ client, policy: "p" }), (_, response) => response.end());
  assert.equal(await keyOf(await serve(context, app)), "pseudonym");
});

test("a proxy on a Unix socket must be listed", async (context) => {
  for (const [trustedProxies, expected] of [[["unix"], [200, "198.51.100.7"]], [["10.0.0.0/8"], [500, undefined]], [undefined, [500, undefined]]]) {
    const socketPath = path.join(process.env.XDG_CACHE_HOME, crypto.randomUUID());
    const app = express().set("env", "test").set("trust proxy", false).use(expressMiddleware({ client, policy: "p", trustedProxies }));
    const server = app.use((_, response) => response.end()).listen(socketPath);
    context.after(() => server.close().closeAllConnections());
    const [response] = await once(http.get({ socketPath, headers: FORGED }), "response");
    assert.deepEqual([response.statusCode, response.headers["x-key"]], expected);
  }
});

test("a request without a peer counts as coming from a proxy, if there are any", async () => {
  const request = (members) => Object.assign(new Request("http://localhost/", { headers: FORGED }), members);
  assert.equal(addressKey(request(), ["10.0.0.0/8"]), "198.51.100.7");
  assert.equal(addressKey(request({ ip: "203.0.113.9" }), ["10.0.0.0/8"]), "203.0.113.9");
  assert.throws(() => addressKey(request(), []), /set request\.ip/);
  const limit = requestLimiter({ client, policy: "p", trustedProxies: ["unix"] });
  assert.equal((await limit({ socket: { destroyed: true }, headers: FORGED })).status, 400);
});
