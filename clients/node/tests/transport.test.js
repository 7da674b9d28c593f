// Retries, deadlines and outages, against scripted gateways.
"use strict";

const assert = require("node:assert/strict");
const { json } = require("node:stream/consumers");
const { test } = require("node:test");
const { setTimeout } = require("node:timers/promises");
const { Client, QuorateError, QuorateStore, expressMiddleware } = require("..");
const { addressKey } = require("../lib/address.js");
const { collect, serve } = require("./cluster.js");

const GRANT = [200, { allowed: true, degraded: false, decided_by: "cluster", limits: [] }];
const NOT_CHARGED = [503, { code: "overloaded", detail: "busy", may_have_charged: false }];
const UNKNOWN = [503, { code: "unavailable", detail: "no answer", may_have_charged: true }];
const MALFORMED = [400, { code: "malformed", detail: "invalid cost", may_have_charged: false }];
const UNSUPPORTED = [501, { code: "unsupported", detail: "not supported", may_have_charged: false }];
const FORBIDDEN = [403, { code: "forbidden", detail: "no", may_have_charged: false }];

/**
 * Starts a gateway that gives `answers` in order. "drop" closes the connection, and then it hangs.
 * @param {import("node:test").TestContext} context
 * @param {...(unknown[] | "drop")} answers
 * @returns {Promise<{ url: string, seen: object[] }>} `seen` has the headers and the `body` of each request.
 */
async function scripted(context, ...answers) {
  const seen = [];
  const url = await serve(context, async (request, response) => {
    // A canceled call may end inside its body.
    const body = await json(request).catch(() => undefined);
    const answer = answers[seen.push({ ...request.headers, body }) - 1];
    if (answer === "drop") request.socket.destroy();
    else if (answer) response.writeHead(answer[0]).end(JSON.stringify(answer[1]));
  });
  return { url, seen };
}

/**
 * Returns the parts of an identity that a request has.
 * @param {Record<string, any>} request
 * @returns {string}
 */
function kind({ body, "idempotency-key": key }) {
  return [key && "key", body.request_id && "id", body.retry && "retry"].filter(Boolean).join("+");
}

test("a plain check is repeated only while nothing was charged", async (context) => {
  for (const last of [UNKNOWN, "drop", [504, "a load balancer's page"]]) {
    const { url, seen } = await scripted(context, NOT_CHARGED, last, GRANT);
    const check = new Client({ url, timeoutMs: 60_000 }).check("p", "k");
    await assert.rejects(check, { code: "unavailable", mayHaveCharged: true, isUnavailable: true });
    assert.deepEqual(seen.map(kind), ["", ""]);
  }
});

test("a call that charges is repeated under one request ID, as a retry", async (context) => {
  const calls = [["reserve"], ["takePermit"], ["adjust", 1], ["check", { refundable: true }], ["check", { requestId: "r" }]];
  for (const [method, argument] of calls) {
    const { url, seen } = await scripted(context, UNKNOWN, "drop", GRANT);
    assert.equal((await new Client({ url, token: "t\n", timeoutMs: 60_000 })[method]("p", "k", argument)).allowed, true);
    assert.deepEqual(seen.map(kind), [argument?.requestId ? "id" : "id+retry", "id+retry", "id+retry"]);
    assert.equal(new Set(seen.map(({ body }) => body.request_id)).size, 1);
    assert.equal(seen[2].authorization, "Bearer t");
  }
});

test("a refusal ends a call that has a generated request ID", async (context) => {
  for (const refusal of [MALFORMED, UNSUPPORTED, FORBIDDEN]) {
    const { url, seen } = await scripted(context, refusal, GRANT);
    await assert.rejects(new Client(url).reserve("p", "k"), { code: refusal[1].code, mayHaveCharged: false });
    assert.deepEqual(seen.map(kind), ["id+retry"]);
  }
});

test("the caller's identity is sent as it is, and never replaced", async (context) => {
  const { url, seen } = await scripted(context, UNSUPPORTED, UNKNOWN, GRANT);
  const client = new Client({ url, timeoutMs: 60_000 });
  const options = { requestId: "é", requestTtlMs: 10_000, retry: true };
  await assert.rejects(client.adjust("p", "k", 1, options), { code: "unsupported" });
  assert.deepEqual(seen[0].body, { policy: "p", key: "k", units: 1, request_id: "é", request_ttl_ms: 10_000, retry: true });
  await client.check("p", "k", { idempotencyKey: "mine" });
  assert.deepEqual([seen.map(kind), seen[2]["idempotency-key"]], [["id+retry", "key", "key"], "mine"]);
});

test("behind a proxy that resends, every request ID is a retry", async (context) => {
  const { url, seen } = await scripted(context, GRANT, GRANT, MALFORMED);
  const client = new Client({ url, timeoutMs: 60_000, proxyRetries: true });
  await client.check("p", "k");
  await client.check("p", "k", { requestId: "r", retry: false });
  await assert.rejects(client.reserve("p", "k"), { code: "malformed", mayHaveCharged: true });
  assert.deepEqual(seen.map(kind), ["", "id+retry", "id+retry"]);
});

test("a generated request ID keeps its denial while there is memory", async (context) => {
  const full = [503, { code: "full", detail: "no memory", may_have_charged: false }];
  for (const [options, expected] of [[{}, ["id+retry", "id"]], [{ keepDenials: false }, ["id"]], [{ proxyRetries: true }, ["id+retry"]]]) {
    const { url, seen } = await scripted(context, full, full);
    await assert.rejects(new Client({ url, ...options }).reserve("p", "k"), { code: "full", mayHaveCharged: false });
    assert.deepEqual(seen.map(kind), expected);
  }
});

test("only an attempt that may have charged makes the next one a retry", async (context) => {
  const full = [503, { code: "full", detail: "no memory", may_have_charged: false }];
  for (const [settings, options, answers, expected] of [
    [{}, {}, [NOT_CHARGED, full, GRANT], ["id+retry", "id+retry", "id"]],
    [{}, {}, [full, NOT_CHARGED, GRANT], ["id+retry", "id", "id"]],
    [{}, {}, [full, UNKNOWN, GRANT], ["id+retry", "id", "id+retry"]],
    [{ keepDenials: false }, {}, [NOT_CHARGED, GRANT], ["id", "id"]],
    [{}, { requestId: "r" }, [NOT_CHARGED, UNKNOWN, NOT_CHARGED, GRANT], ["id", "id", "id+retry", "id+retry"]],
  ]) {
    const { url, seen } = await scripted(context, ...answers);
    await new Client({ url, timeoutMs: 60_000, ...settings }).reserve("p", "k", options);
    assert.deepEqual(seen.map(kind), expected);
  }
});

test("the error of a retry never denies an earlier attempt", async (context) => {
  const retry = { requestId: "r", retry: true };
  const reused = [409, { code: "idempotency_key_reused", detail: "reused", may_have_charged: false }];
  const refused = new Client((await scripted(context, FORBIDDEN, FORBIDDEN, reused)).url);
  await assert.rejects(refused.reserve("p", "k", { requestId: "r" }), { mayHaveCharged: false });
  await assert.rejects(refused.reserve("p", "k", retry), { code: "forbidden", mayHaveCharged: true });
  await assert.rejects(refused.reserve("p", "k", retry), { mayHaveCharged: false });

  const down = new Client({ url: (await scripted(context)).url, timeoutMs: 30 });
  await assert.rejects(down.check("p", "k"));
  await assert.rejects(down.check("p", "k", retry), { message: /fail fast/, mayHaveCharged: true });
  assert.equal((await down.check("p", "k", { ...retry, onUnavailable: "deny" })).cause.mayHaveCharged, true);
});

test("a loop that repeats a failed check sees the outage end", async (context) => {
  let isDown = true;
  const url = await serve(context, (_, response) => isDown || response.end(JSON.stringify(GRANT[1])));
  const client = new Client({ url, timeoutMs: 200, onUnavailable: "deny" });
  assert.equal((await client.check("p", "k")).degraded, true);
  isDown = false;
  const until = Date.now() + 20_000;
  while ((await client.check("p", "k")).degraded) assert.ok(Date.now() < until, "the probe has not run");
});

test("a call ends before the answer to its request ID expires", async (context) => {
  const client = new Client({ url: (await scripted(context)).url, timeoutMs: 60_000 });
  await assert.rejects(client.check("p", "k", { requestId: "r", requestTtlMs: 600 }), { name: "RangeError" });
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const check = client.check("p", "k", { requestId: "r", requestTtlMs: 10_000 });
  context.mock.timers.tick(5000);
  context.mock.timers.reset();
  await assert.rejects(check, { code: "deadline", message: /in 5000 ms/ });
});

test("an error remembers that an earlier attempt may have charged", async (context) => {
  const { url } = await scripted(context, UNKNOWN, FORBIDDEN);
  await assert.rejects(new Client(url).adjust("p", "k", 1), { code: "forbidden", mayHaveCharged: true });
});

test("calls move to the next gateway", async (context) => {
  const [first, second] = [await scripted(context, NOT_CHARGED), await scripted(context, GRANT, GRANT)];
  const client = new Client({ url: [first.url, `${second.url}/`], timeoutMs: 60_000 });
  assert.deepEqual([(await client.check("p", 1)).allowed, (await client.check("p", 2n)).allowed], [true, true]);
  assert.deepEqual([first.seen.length, second.seen.length], [1, 2]);
});

test("onUnavailable decides after the deadline, but not after a refusal", async (context) => {
  const client = new Client({ url: (await scripted(context)).url, timeoutMs: 30, onUnavailable: { p: "allow" } });
  const { allowed, degraded, cause } = await client.check("p", "k");
  assert.deepEqual([allowed, degraded, cause.code], [true, true, "deadline"]);
  const denied = await client.check("p", "k", { onUnavailable: "deny" });
  assert.deepEqual([denied.allowed, denied.retryAfterMs], [false, 1000]);
  await assert.rejects(client.peek("p", "k", { onUnavailable: "throw" }), { code: "deadline", mayHaveCharged: false });

  const { url } = await scripted(context, [401, { code: "unauthenticated", detail: "no", may_have_charged: false }], [200, {}]);
  const refused = new Client({ url, timeoutMs: 60_000, onUnavailable: { p: "allow" } });
  await assert.rejects(refused.check("p", "k"), { code: "unauthenticated" });
  await assert.rejects(refused.check("p", "k"), { code: "protocol" });
});

test("a signal cancels a call", async (context) => {
  const client = new Client({ url: (await scripted(context)).url, timeoutMs: 60_000, onUnavailable: { p: "allow" } });
  await assert.rejects(client.check("p", "k", { signal: AbortSignal.timeout(10) }), { name: "TimeoutError" });
});

test("the store invents no count in an outage", async (context) => {
  const { url } = await scripted(context, [200, { ...GRANT[1], degraded: true, decided_by: "fail_open" }]);
  const store = new QuorateStore({ url, timeoutMs: 60_000 });
  store.init({ windowMs: 1000 });
  await assert.rejects(store.increment("k"), { code: "unavailable" });
});

test("bad arguments are named, and no token is quoted", async (context) => {
  const { url, seen } = await scripted(context);
  assert.throws(() => new Client("a:8080"), /http:\/\/HOST:PORT/);
  assert.throws(() => new Client({ onUnavailable: "open" }), /not "open"/);
  await assert.rejects(new Client(url).check("p", undefined), /not undefined/);
  await assert.rejects(new Client(url).settle(undefined, 1), /no handle/);
  await assert.rejects(new Client(url).check("p", "k", { timeoutMs: NaN }), /timeoutMs/);
  await assert.rejects(new Client({ url, token: "se\ncret" }).check("p", "k"), { message: "the token is empty or malformed" });
  for (const [options, message] of [
    [{ requestId: "" }, /not empty/],
    [{ requestId: null }, /must be a string/],
    [{ requestId: "r", retry: 1 }, /must be a boolean/],
    [{ requestId: "r", idempotencyKey: "k" }, /pass one of them/],
    [{ requestTtlMs: 10_000 }, /need a requestId/],
    [{ retry: true }, /need a requestId/],
    [{ idempotencyKey: "é" }, /printable ASCII/],
  ]) {
    await assert.rejects(new Client(url).check("p", "k", options), { name: "TypeError", message });
  }
  assert.equal(seen.length, 0);
});

test("addresses have one key for each IPv4 address and IPv6 /64", () => {
  const keys = ["::ffff:203.0.113.7", "203.0.113.7:4711", "2001:DB8:0:1:a:b:c:d", "fe80::1%eth0", "::1", undefined];
  const expected = ["203.0.113.7", "203.0.113.7", "2001:db8:0:1::/64", "fe80::/64", "::/64", undefined];
  assert.deepEqual(keys.map(addressKey), expected);
});

test("an option that would be ignored is refused before anything is sent", async (context) => {
  const { url, seen } = await scripted(context);
  const client = new Client(url);
  for (const method of ["check", "peek", "reserve", "takePermit"]) {
    await assert.rejects(client[method]("p", "k", 3), /options must be an object, not number; they are cost, /);
    await assert.rejects(client[method]("p", "k", { cots: 3 }), /unknown option "cots"/);
  }
  await assert.rejects(client.checkAll([{ policy: "p", key: "k" }], { cost: 3 }), /unknown option "cost"/);
  await assert.rejects(client.reserveAll([{ policy: "p", key: "k", units: 3 }]), /unknown option "units"/);
  await assert.rejects(client.refund("handle", { ttlMs: 1 }), /unknown option "ttlMs"/);
  for (const create of [(it) => new Client(it), (it) => new QuorateStore(it), expressMiddleware]) {
    assert.throws(() => create({ endpoints: url }), /unknown option "endpoints"/);
  }
  assert.equal(seen.length, 0);
});

test("a port that does not speak HTTP/1.1 is no outage", async (context) => {
  const url = await serve(context, (request) => request.socket.end("\0\0\0\x04\0\0\0\0\0"));
  const check = new Client({ url, onUnavailable: { p: "allow" } }).check("p", "k");
  await assert.rejects(check, { code: "protocol", message: /use the port of the HTTP API/ });
});

test("all attempts of one change of a plan have one key and one body", async (context) => {
  const { url, seen } = await scripted(context, UNKNOWN, "drop", [200, {}], [200, {}]);
  const client = new Client({ url, timeoutMs: 60_000 });
  assert.deepEqual(await client.assignPlan(7, "pro"), { ignored: false, warnings: [] });
  await client.assignPlan(7, "pro");
  assert.deepEqual(seen.map(({ body }) => body), Array(4).fill({ key: "7", plan: "pro" }));
  assert.deepEqual(seen.map((one) => one["idempotency-key"] === seen[0]["idempotency-key"]), [true, true, true, false]);
  await assert.rejects(client.unassignPlan(7, { end_period: true }), /unknown option "end_period"/);
});

test("a listing follows empty pages, repeats a failed one, and adds up the closing windows", async (context) => {
  const first = [200, { usage: [{ key: "a" }], closing: 2, next_page: "p" }];
  const rest = [[200, { usage: [], next_page: "q" }], "drop", [200, { usage: [{ key: "b" }], closing: 1 }], [200, {}]];
  const { url, seen } = await scripted(context, first, ...rest);
  const listing = new Client({ url, timeoutMs: 60_000 }).listUsage("monthly", { ended: true });
  assert.deepEqual([(await collect(listing)).map((row) => row.key), listing.closing], [["a", "b"], 3]);
  assert.deepEqual(seen.map(({ body }) => body.page), [undefined, "p", "q", "q"]);
  await assert.rejects(collect(listing), { code: "protocol", mayHaveCharged: false });
});

test("checks fail at once while an outage is known, and other calls still wait", async (context) => {
  let isDown = true;
  const routes = [];
  const url = await serve(context, (request, response) => {
    routes.push(request.url);
    const [status, body] = isDown ? NOT_CHARGED : GRANT;
    response.writeHead(status).end(JSON.stringify(body));
  });
  const client = new Client({ url, timeoutMs: 300 });
  const waited = (error) => error.isUnavailable && !/fail fast/.test(error.message);
  await assert.rejects(client.check("p", "k", { timeoutMs: 50 }), waited);
  await assert.rejects(client.check("p", "k"), waited);
  const checks = () => routes.filter((route) => route === "/v1/check").length;
  const before = checks();
  await assert.rejects(client.check("p", "k"), { code: "overloaded", mayHaveCharged: false, message: /fail fast/ });
  assert.equal((await client.check("p", "k", { onUnavailable: "allow" })).degraded, true);
  assert.equal(checks(), before);
  await assert.rejects(client.check("p", "k", { timeoutMs: 301 }), waited);
  await assert.rejects(client.refund("handle", { timeoutMs: 100 }), waited);

  isDown = false;
  while ((await client.check("p", "k", { onUnavailable: "deny" })).degraded) await setTimeout(20);
  assert.deepEqual(routes.slice(-2), ["/v1/peek", "/v1/check"]);
});

test("a check that times out while others get answers opens no breaker", async (context) => {
  const { url, seen } = await scripted(context, undefined, GRANT, GRANT);
  const client = new Client({ url, timeoutMs: 1000 });
  const silent = assert.rejects(client.check("p", "silent"), { code: "deadline" });
  while (seen.length === 0) await setTimeout(5);
  await client.check("p", "k");
  await silent;
  assert.equal((await client.check("p", "k")).allowed, true);
});

test("the store's decrement stores no answer", async (context) => {
  const { url, seen } = await scripted(context, GRANT);
  await new QuorateStore(url).decrement("k");
  assert.deepEqual([seen.map(kind), seen[0].body], [[""], { policy: "counters", key: "rl:k", units: -1 }]);
});

const STALE = [409, { code: "stale_revision", detail: "stale", may_have_charged: false }];
const REVISION = [200, { revision: "r" }];

test("a sync reads after each new revision", async (context) => {
  const { url, seen } = await scripted(context, REVISION, STALE, [200, { revision: "s" }], [200, {}]);
  const result = await new Client(url).syncPlan(7, async () => ({ plan: `after-${seen.length}`, anchor: null, next: null }));
  assert.deepEqual(result, { ignored: false, warnings: [] });
  assert.deepEqual(seen.map(({ body }) => body), [
    { key: "7" },
    { key: "7", plan: "after-1", revision: "r" },
    { key: "7" },
    { key: "7", plan: "after-3", revision: "s" },
  ]);
});

test("a sync gives up after 20 stale revisions, and admits a lost answer", async (context) => {
  // This makes every pause 0.
  context.mock.method(Math, "random", () => -1);
  const { url, seen } = await scripted(context, REVISION, UNKNOWN, ...Array(20).fill([STALE, REVISION]).flat());
  await assert.rejects(new Client(url).syncPlan("k", () => ({ plan: null })), { code: "stale_revision", mayHaveCharged: true });
  assert.equal(seen.length, 41);
});

test("a faulty read syncs nothing", async (context) => {
  const states = [undefined, null, "pro", {}, { plan: NaN }, { plan: "p", next: { at: "period-end" } }, { plan: "p", nxt: {} }];
  const { url, seen } = await scripted(context, ...states.map(() => REVISION), REVISION, [200, {}]);
  const client = new Client(url);
  for (const state of states) await assert.rejects(client.syncPlan("k", () => state), TypeError);
  const own = new QuorateError("stale_revision", "of another key");
  await assert.rejects(client.syncPlan("k", () => Promise.reject(own)), (error) => error === own);
  await assert.rejects(client.syncPlan("k", assert.fail), { code: "protocol" });
  await assert.rejects(client.syncPlan("k", assert.fail, { revision: "r" }), TypeError);
  assert.deepEqual(seen.map(({ body }) => body), Array(9).fill({ key: "k" }));
});

test("a change of credits without an ID says what to pass", async (context) => {
  const client = new Client((await scripted(context)).url);
  for (const options of [undefined, {}, "payment-81"]) {
    await assert.rejects(client.addCredits("p", "k", 5, options), { name: "TypeError", message: /{ id: "payment-81" }/ });
    await assert.rejects(client.voidCredits("p", "k", options), { name: "TypeError", message: /{ id: "payment-81" }/ });
  }
});
