// Permits in middleware, API keys, the lockout and default stores, against a cluster of `quorate/testing`.
"use strict";

const assert = require("node:assert/strict");
const { createHash } = require("node:crypto");
const fs = require("node:fs");
const http = require("node:http");
const path = require("node:path");
const { text } = require("node:stream/consumers");
const { after, before, test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const express = require("express");
const Fastify = require("fastify");
const { Client, QuorateStore, apiKey, expressMiddleware, fastifyHook, nestGuard, requestLimiter, withLockout } = require("quorate");
const { startCluster } = require("quorate/testing");
const { BINARIES: binaries, serve, until } = require("./cluster.js");
const { codeBlocks } = require("./manual.js");
const { captureWarnings } = require("./warnings.js");

const POLICIES = `policy = [
  { name = "one", algorithm = "concurrency", limit = 1, ttl = "1h" },
  { name = "brief", algorithm = "concurrency", limit = 1, ttl = "3s" },
  { name = "open", algorithm = "concurrency", limit = 1, ttl = "1h", on_unavailable = "fail_open" },
  { name = "trial-failures", algorithm = "sliding_log", limit = 2, window = "1h", mode = "shadow" },
  { name = "three", algorithm = "sliding_log", limit = 3, window = "1h" },
]`;
let cluster;
let client;

function file(name, content) {
  const location = path.join(process.env.XDG_CACHE_HOME, name);
  fs.writeFileSync(location, content);
  return location;
}

before(async () => {
  const signIn = file("sign-in.toml", codeBlocks("recipes/sign-in.md", "toml")[0].code);
  cluster = await startCluster({ binaries, policies: [file("own.toml", POLICIES), signIn, path.join(__dirname, "../../../deploy/adapter-policy.toml")] });
  client = new Client({ url: cluster.url, timeoutMs: 20_000 });
});
after(() => cluster.stop());

const used = async (policy, key) => (await client.peek(policy, key, { cost: 0 })).used;
const status = (url, options) => fetch(url, options).then((response) => response.text().then(() => response.status));

/** Each serves `handle` behind a limiter, and returns its URL. */
const APPLICATIONS = {
  Express: (context, options, handle) => serve(context, express().use(expressMiddleware(options), (_, response) => handle(response))),
  Fastify(context, options, handle) {
    const app = Fastify({ forceCloseConnections: true }).addHook("onRequest", fastifyHook(options));
    context.after(() => app.close());
    return app.get("/", (_, reply) => void handle(reply.hijack().raw)).listen({ host: "127.0.0.1", port: 0 });
  },
  NestJS(context, options, handle) {
    const guard = nestGuard(options);
    return serve(context, express().use(async (request, response) => {
      await guard.canActivate({ getType: () => "http", switchToHttp: () => ({ getRequest: () => request, getResponse: () => response }) });
      handle(response);
    }));
  },
};

for (const [name, start] of Object.entries(APPLICATIONS)) {
  test(`${name}: a permit lasts until the response ends or its customer leaves`, async (context) => {
    const running = [];
    let handle = (response) => response.end();
    const url = await start(context, { client, policy: "one", key: () => name }, (response) => handle(response));
    for (let count = 0; count < 5; count++) assert.equal(await status(url), 200);
    handle = (response) => running.push(response);
    const leave = new AbortController();
    const first = assert.rejects(status(url, { signal: leave.signal }));
    await until(() => running.length === 1);
    assert.equal(await status(url), 429);
    leave.abort();
    await first;
    await until(async () => (await used("one", name)) === 0);
  });
}

test("other limits stay charged or are refunded, and their denial releases the permit", async (context) => {
  const statuses = [500, 200, 200, 200];
  const options = { client, key: () => "mixed", limits: [{ policy: "three" }, { policy: "one" }], refundOn: [500] };
  const url = await APPLICATIONS.Express(context, options, (response) => response.status(statuses.shift()).end());
  const seen = [];
  for (let count = 0; count < 5; count++) seen.push(await status(url));
  assert.deepEqual([seen, await used("three", "mixed")], [[500, 200, 200, 200, 429], 3]);
  await until(async () => (await used("one", "mixed")) === 0);
});

test("a permit is renewed during a long response", async (context) => {
  let during;
  const url = await APPLICATIONS.Express(context, { client, policy: "brief", key: () => "k" }, async (response) => {
    await sleep(4000);
    during = await used("brief", "k");
    response.end();
  });
  assert.deepEqual([await status(url), during], [200, 1]);
});

test("without a response, the application releases the permit", async () => {
  const limit = requestLimiter({ client, policy: "one", key: () => "bare" });
  const first = await limit({});
  assert.equal((await limit({})).status, 429);
  first.release();
  assert.equal((await limit({})).allowed, true);
});

test("in an outage, a concurrency limit follows its policy", async (context) => {
  captureWarnings(context);
  const own = await startCluster({ binaries, policies: file("own.toml", POLICIES) });
  const shared = new Client({ url: own.url });
  const limiters = ["open", "one"].map((policy) => requestLimiter({ client: shared, policy, key: () => "k" }));
  for (const limit of limiters) assert.equal((await limit({})).decision.decidedBy, "cluster");
  await own.stop();
  const [open, closed] = await Promise.all(limiters.map((limit) => limit({})));
  assert.deepEqual([open.allowed, open.decision.degraded, closed.status], [true, true, 503]);
});

test("an API key is hashed, and an empty or repeated header has none", async (context) => {
  const hash = (secret) => createHash("sha256").update(secret).digest("hex").slice(0, 32);
  const url = await serve(context, async (request, response) => response.end(await apiKey(request.url.slice(1))(request)));
  const keyOf = (name, value) => new Promise((resolve) => http.get(`${url}/${name}`, { headers: { [name]: value } }, (response) => resolve(text(response))));
  assert.equal(await keyOf("X-API-Key", "a,b"), hash("a,b"));
  assert.equal(await keyOf("Authorization", "bearer  s3cret"), hash("s3cret"));
  for (const [name, value] of [["x-api-key", ""], ["x-api-key", ["a", "b"]], ["authorization", ["Bearer a", "Bearer b"]], ["authorization", "Basic a"], ["authorization", "Bearer "]]) {
    assert.equal(await keyOf(name, value), "");
  }
  const ofFetch = (...values) => apiKey("k")(new Request(url, { headers: values.map((value) => ["k", value]) }));
  assert.deepEqual([await ofFetch("\xc3\xa9"), await ofFetch("a", "b"), await ofFetch()], [hash("é"), undefined, undefined]);
  assert.throws(() => apiKey(), /name of a header/);
});

test("right passwords lock nothing, and parallel guesses stop at five", async () => {
  const attempt = (account, verify) => withLockout({ client, account, address: "192.0.2.7" }, verify);
  for (let count = 0; count < 7; count++) assert.deepEqual(await attempt("kim", () => "user"), { status: 200, headers: {}, user: "user" });
  const guesses = await Promise.all(Array.from({ length: 12 }, (_, index) => attempt(index % 2 ? "Kim " : "kim", async () => false)));
  assert.deepEqual(guesses.map((one) => one.status).sort(), [...Array(5).fill(401), ...Array(7).fill(429)]);
  const locked = await attempt("kim", assert.fail);
  assert.ok(locked.status === 429 && Number(locked.headers["retry-after"]) > 3000);
  for (const account of [undefined, "", {}]) assert.equal((await attempt(account, assert.fail)).status, 401);
  await assert.rejects(attempt("ann", () => Promise.reject(new Error("no database"))), /no database/);
  assert.deepEqual([await used("sign-in-account", "ann"), await used("sign-in-failures", "ann")], [1, 0]);
});

test("a shadow policy for failures locks no account", async () => {
  const attempt = async (isRight) => (await withLockout({ client, account: "lee", policies: { failures: "trial-failures" } }, () => isRight)).status;
  assert.deepEqual([await attempt(false), await attempt(false), await attempt(false), await attempt(true)], [401, 401, 401, 200]);
  assert.equal(await used("trial-failures", "lee"), 2);
});

test("a lockout reports a missing policy, and verifies nothing in an outage", async (context) => {
  captureWarnings(context);
  await assert.rejects(withLockout({ client, account: "bo", policies: { failures: "missing" } }, () => false), { code: "unknown_policy" });
  const down = new Client({ url: await serve(context, (_, response) => response.writeHead(503).end()), timeoutMs: 50 });
  await assert.rejects(withLockout({ client: { checkAll: (all) => down.checkAll(all) }, account: "bo" }, assert.fail), { isUnavailable: true });
});

test("stores without a prefix count apart if their limiters differ", async () => {
  const stores = [[100, 60_000], [5, 900_000], [100, 60_000]].map(([limit, windowMs]) => {
    const store = new QuorateStore({ client });
    store.init({ limit, windowMs });
    return store;
  });
  const hits = [];
  for (const store of stores) hits.push([store.prefix, (await store.increment("k")).totalHits]);
  assert.deepEqual(hits, [["rl:", 1], ["rl:5/900000:", 1], ["rl:", 2]]);
});

test("a test cluster has only the given policies, and names what keeps it from starting", async (context) => {
  captureWarnings(context);
  await assert.rejects(client.check("per-user", "k"), { code: "unknown_policy" });
  await assert.rejects(startCluster({ binaries, policies: file("bad.toml", "[[policy]]") }), /cannot apply \S+bad\.toml: .*name/s);
  await assert.rejects(startCluster({ binaries: __dirname, policies: "any.toml" }), /ENOENT; put it on the PATH/);
});
