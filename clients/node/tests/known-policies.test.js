// What a client learns about policies, and how that decides outages, timeouts and repeats, against mock gateways.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");
const { json } = require("node:stream/consumers");
const { beforeEach, test } = require("node:test");
const { Client, requestLimiter } = require("..");
const { serve, until } = require("./cluster.js");
const { captureWarnings } = require("./warnings.js");

const GRANT = { allowed: true, degraded: false, decided_by: "cluster", limits: [] };
const failure = (code, mayHaveCharged = false) => ({ code, detail: code, may_have_charged: mayHaveCharged });
const limits = (...policies) => policies.map((policy) => ({ policy, key: "k" }));
const outcome = (call) => call.then(({ allowed, decidedBy }) => `${allowed} by ${decidedBy}`, (error) => (error.isUnavailable ? "outage" : error));
const cacheDirectory = () => path.join(process.env.XDG_CACHE_HOME, "quorate");
const cacheFile = () => path.join(cacheDirectory(), fs.readdirSync(cacheDirectory())[0]);
const ALLOWED = "true by on_unavailable";
let warnings;

beforeEach((context) => {
  warnings = captureWarnings(context);
  fs.rmSync(cacheDirectory(), { recursive: true, force: true });
});

/** Starts a gateway whose policies are named after their items. Its `mode` is "up", "old", "503", "doubt", "drop" or "silent". */
async function gateway(context) {
  const state = { mode: "up", items: {}, seen: [] };
  state.url = await serve(context, async (request, response) => {
    const body = await json(request).catch(() => ({}));
    const route = request.url.replace("/v1/", "");
    if (route !== "peek") state.seen.push({ route, body, headers: request.headers });
    if (route === "refund") return response.end('{"changed":1}');
    if (state.mode === "silent") return;
    if (state.mode === "drop") return request.socket.destroy();
    if (["503", "doubt"].includes(state.mode)) return response.writeHead(503).end(JSON.stringify(failure("unavailable", state.mode === "doubt")));
    if (state.mode === "up") response.setHeader("quorate-policies", (body.limits ?? [body]).map(({ policy }) => state.items[policy] ?? policy).join(", "));
    response.end(JSON.stringify(GRANT));
  });
  return state;
}

/** Returns a client that has seen a decision about `policies`. */
async function informed(options, ...policies) {
  const client = new Client({ timeoutMs: 20_000, ...options });
  await client.checkAll(limits(...policies), { timeoutMs: 20_000 });
  return client;
}

for (const mode of ["503", "drop", "silent"]) {
  test(`only policies that are known to fail open are allowed in an outage: ${mode}`, async (context) => {
    const state = await gateway(context);
    const client = await informed({ url: state.url, timeoutMs: 150 }, "open", "local", "closed");
    state.mode = mode;
    assert.equal(await outcome(client.check("open", "k")), ALLOWED);
    assert.match(warnings[0], /fallback onUnavailable has allowed a call for "open"/);
    assert.equal(await outcome(client.peek("open", "k")), ALLOWED);
    for (const other of ["local", "closed", "unseen"]) assert.equal(await outcome(client.checkAll(limits("open", other))), "outage");
    assert.equal(await outcome(client.check("open", "k", { onUnavailable: "throw" })), "outage");
    assert.equal(await outcome(new Client({ url: state.url, timeoutMs: 150, onUnavailable: { open: "throw" } }).check("open", "k")), "outage");
    state.mode = "up";
  });
}

test("middleware passes no header on, and asks for no refund of a request that an outage would serve", async (context) => {
  const state = await gateway(context);
  const limit = requestLimiter({ client: new Client({ url: state.url, timeoutMs: 20_000 }), policy: "open", key: () => "k" });
  assert.deepEqual([(await limit({})).headers, (await limit({})).headers], [{}, {}]);
  assert.deepEqual(state.seen.map((one) => one.headers["quorate-refund-if-late"]), [undefined, undefined]);
});

test("workers share a private file for each list of URLs, and write it only on a change", async (context) => {
  const state = await gateway(context);
  const url = state.url;
  const [early, other] = [new Client({ url, timeoutMs: 150 }), new Client({ url, timeoutMs: 20_000 })];
  state.items = { a: "open", b: "open", c: "open" };
  const first = await informed({ url }, "a", "c");
  await other.check("b", "k");
  const { ino, mode } = fs.statSync(cacheFile());
  assert.deepEqual([mode & 0o777, fs.statSync(cacheDirectory()).mode & 0o777, fs.readdirSync(cacheDirectory()).length], [0o600, 0o700, 1]);
  await first.check("b", "k");
  assert.equal(fs.statSync(cacheFile()).ino, ino);
  state.items.c = "closed";
  await other.check("c", "k");

  state.mode = "503";
  for (const worker of [early, new Client({ url, timeoutMs: 150 })]) {
    assert.deepEqual([await outcome(worker.checkAll(limits("a", "b"))), await outcome(worker.check("c", "k"))], [ALLOWED, "outage"]);
  }
  assert.equal(await outcome(first.check("c", "k", { timeoutMs: 150 })), "outage");
  assert.equal(await outcome(new Client({ url: `${url}/other`, timeoutMs: 150 }).check("a", "k")), "outage");
  state.mode = "up";
});

test("a damaged file, and a directory that others can write, open nothing", async (context) => {
  const state = await gateway(context);
  const startInOutage = async () => {
    state.mode = "503";
    const result = await outcome(new Client({ url: state.url, timeoutMs: 100 }).check("open", "k"));
    state.mode = "old";
    return result;
  };
  await informed({ url: state.url }, "open");
  for (const text of ["", '{"policies":{"open":"op', "null", '{"policies":{"open":7}}']) {
    fs.writeFileSync(cacheFile(), text);
    assert.equal(await startInOutage(), "outage");
  }
  state.mode = "up";
  await informed({ url: state.url }, "open");
  assert.equal(await startInOutage(), ALLOWED);
  context.mock.method(os, "tmpdir", () => process.env.XDG_CACHE_HOME);
  fs.chmodSync(cacheDirectory(), 0o777);
  assert.equal(await startInOutage(), "outage");
});

test("a lost check is sent again only if its policies are known, and a billed one under its ID", async (context) => {
  for (const [policy, mode, expected, hasId] of [
    ["closed", "up", "true by cluster", false],
    ["closed;billed", "up", "true by cluster", true],
    ["closed", "old", "outage", false],
  ]) {
    const [one, two] = [await gateway(context), await gateway(context)];
    one.mode = mode;
    const client = await informed({ url: [one.url, two.url] }, policy);
    one.mode = "drop";
    assert.equal(await outcome(client.check(policy, "k")), expected);
    const ids = [one.seen[1], ...two.seen].map((call) => call.body.request_id);
    assert.deepEqual([ids.length, new Set(ids).size, Boolean(ids[0])], [expected === "outage" ? 1 : 2, 1, hasId]);
  }
});

test("a gateway's doubt repeats no plain check, and a billed check that fails is refunded", async (context) => {
  const state = await gateway(context);
  const client = await informed({ url: state.url }, "closed", "closed;billed");
  state.mode = "doubt";
  assert.deepEqual([await outcome(client.check("closed", "k")), state.seen.length], ["outage", 2]);
  assert.equal(await outcome(client.check("closed;billed", "k", { requestId: "own", timeoutMs: 200 })), "outage");
  assert.equal(await outcome(client.check("closed;billed", "k", { timeoutMs: 200 })), "outage");
  const refunds = () => state.seen.filter((one) => one.route === "refund").map((one) => one.body.check.request_id);
  await until(() => refunds().length > 0);
  assert.deepEqual(refunds(), [state.seen.findLast((one) => one.route === "check").body.request_id]);
  assert.notEqual(refunds()[0], "own");
});

test("by default, a silent gateway delays checks and refuses none", async (context) => {
  const [one, two] = [await gateway(context), await gateway(context)];
  const policies = ["closed", "closed;billed"];
  const client = await informed({ url: [one.url, two.url], timeoutMs: undefined }, ...policies);
  one.mode = "silent";
  assert.deepEqual(await Promise.all(policies.map((policy) => outcome(client.check(policy, "k")))), Array(2).fill("true by cluster"));
});

test("each default timeout opens the breaker, and the short one not for a policy that fails closed", async (context) => {
  const state = await gateway(context);
  const client = await informed({ url: state.url, timeoutMs: undefined }, "local", "closed");
  state.mode = "silent";
  for (const [policy, timeoutMs] of [["local", 1500], ["closed", 3500]]) {
    await assert.rejects(client.check(policy, "k"), { message: new RegExp(`^http\\S+ gave no answer in ${timeoutMs} ms`) });
    await assert.rejects(client.check(policy, "k"), /fail fast/);
  }
  state.mode = "up";
  await until(async () => (await outcome(client.check("closed", "k"))) === "true by cluster");
});

test("with fetch, a check moves on after the errors of each runtime that precede a request", async (context) => {
  const failed = (cause) => new TypeError("fetch failed", { cause });
  const unreachable = (code, syscall) => Object.assign(new Error(code), { code, syscall });
  for (const [error, expected] of [
    [failed(unreachable("EHOSTUNREACH", "connect")), "true by cluster"],
    [failed(Object.assign(new AggregateError([unreachable("ENETUNREACH", "connect")]), { code: "ENETUNREACH" })), "true by cluster"],
    [unreachable("ECONNREFUSED", "connect"), "true by cluster"],
    [unreachable("ConnectionRefused"), "true by cluster"],
    [failed(new Error("error sending request: client error (Connect): tcp connect error")), "true by cluster"],
    [failed(unreachable("EHOSTUNREACH", "read")), "unavailable"],
    [unreachable("DEPTH_ZERO_SELF_SIGNED_CERT"), "forbidden"],
    [failed(new Error("client error (Connect): invalid peer certificate: UnknownIssuer")), "forbidden"],
  ]) {
    context.mock.method(globalThis, "fetch", async (url) => (url.includes("/lost/") ? Promise.reject(error) : Response.json(GRANT)));
    const check = new Client({ url: "http://gateway.test/lost,http://gateway.test", timeoutMs: 20_000 }).check("p", "k");
    assert.equal(await check.then(() => "true by cluster", ({ code }) => code), expected);
  }
});
