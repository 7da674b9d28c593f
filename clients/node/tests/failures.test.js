// Bursts, cancellation and late answers, against a replaced `fetch`.
"use strict";

const assert = require("node:assert/strict");
const { createHash } = require("node:crypto");
const { test } = require("node:test");
const { setImmediate } = require("node:timers/promises");
const { Client, expressMiddleware, parseRetryAfter } = require("..");
const { orderId } = require("../lib/order-id.js");
const { floorUnits } = require("../lib/waiting/units.js");
const { until } = require("./cluster.js");
const { captureWarnings } = require("./warnings.js");

const HOUR_MS = 3_600_000;
const GRANT = { allowed: true, degraded: false, decided_by: "cluster", limits: [] };
const SPENT = { policy: "p", key: "k", allowed: false, limit: 9, remaining: 0, retry_after_ms: 9 * HOUR_MS };
const DENIAL = { ...GRANT, allowed: false, retry_after_ms: SPENT.retry_after_ms, limits: [SPENT] };
const BILLED = "closed;billed";
const NEVER = new Promise(() => {});
const failure = (code, mayHaveCharged = false) => ({ code, detail: code, may_have_charged: mayHaveCharged });
const successor = (id) => `after:${createHash("sha256").update(id).digest("hex")}`;

/**
 * Answers each request by the function or the list for its route. `policies` is the item that middleware learns.
 * @param {import("node:test").TestContext} context
 * @param {Record<string, Function | object[] | string>} routes
 * @returns {Record<string, object[]>} The bodies that each route has got.
 */
function gateway(context, routes) {
  const seen = { check: [], peek: [], reserve: [], refund: [], settle: [], block: [], "permits/take": [], "permits/release": [] };
  context.mock.method(globalThis, "fetch", async (url, { body, signal }) => {
    const route = url.split("/v1/")[1];
    // Middleware first peeks at a cost of 0, to learn its policy.
    if (route === "peek" && JSON.parse(body).limits?.[0].cost === 0 && !routes.peek) {
      return { status: 200, headers: new Map(routes.policies && [["quorate-policies", routes.policies]]), text: async () => JSON.stringify(GRANT) };
    }
    const index = seen[route].push(JSON.parse(body)) - 1;
    const aborted = new Promise((_, reject) => signal.addEventListener("abort", reject));
    const answer = Array.isArray(routes[route]) ? routes[route][index] : routes[route](JSON.parse(body), signal);
    const { replayed, ...members } = await Promise.race([answer, aborted]);
    return { status: 200, headers: new Map([["idempotent-replayed", `${replayed}`]]), text: async () => JSON.stringify(members) };
  });
  return seen;
}

/** Returns the headers of each check that the latest `gateway` has got. */
function checkHeaders() {
  return fetch.mock.calls.filter((call) => call.arguments[0].endsWith("/check")).map((call) => call.arguments[1].headers);
}

/** @returns {Promise<unknown> & { resolve: Function }} */
function deferred() {
  let resolve;
  return Object.assign(new Promise((settle) => (resolve = settle)), { resolve });
}

/**
 * Passes one request through the middleware.
 * @param {object} options
 * @returns {Promise<object | number>} The decision that the handler sees, or the status of the refusal.
 */
function visit(options) {
  return new Promise((resolve, reject) => {
    const response = { locals: {}, getHeader() {}, setHeader() {}, end: () => resolve(response.statusCode) };
    const next = (error) => (error ? reject(error) : resolve(response.locals.quorate));
    expressMiddleware({ policy: "p", key: () => "k", ...options })({ method: "GET" }, response, next);
  });
}

test("calls queue for a connection beyond their timeout while others get answers", async (context) => {
  let [now, open, most] = [0, 0, 0];
  context.mock.method(performance, "now", () => now);
  const check = async () => {
    most = Math.max(most, ++open);
    await setImmediate();
    now += 20_000;
    open--;
    return GRANT;
  };
  const seen = gateway(context, { check, settle: () => ({ changed: seen.check.length }) });
  const client = new Client({ maxConnections: 2, timeoutMs: 60_000 });
  const checks = Array.from({ length: 30 }, () => client.check("p", "k"));
  assert.equal(await client.settle("handle", 1), 2, "a settlement passes the queue");
  assert.deepEqual([(await Promise.all(checks)).length, most], [30, 2]);
  assert.throws(() => new Client({ maxConnections: 0 }), RangeError);
});

test("a burst that stalls the event loop is no outage", async (context) => {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const answer = deferred();
  gateway(context, { check: () => answer });
  const client = new Client({ maxConnections: 30, timeoutMs: 100 });
  const checks = Array.from({ length: 40 }, () => client.check("p", "k"));
  now += 5000;
  setTimeout(answer.resolve, 150, GRANT);
  assert.ok((await Promise.all(checks)).every((one) => one.allowed));
});

test("a queued call ends unsent if it is canceled, or if nothing answers", async (context) => {
  const answer = deferred();
  const seen = gateway(context, { check: () => answer });
  const client = new Client({ maxConnections: 1, timeoutMs: 20 });
  const first = client.check("p", "k", { timeoutMs: HOUR_MS });
  await assert.rejects(client.check("p", "k"), { code: "deadline", mayHaveCharged: false });
  await assert.rejects(client.check("p", "k", { timeoutMs: HOUR_MS, signal: AbortSignal.timeout(1) }), { name: "TimeoutError" });
  answer.resolve(GRANT);
  await first;
  await client.check("p", "k");
  assert.equal(seen.check.length, 2);
});

test("a burst of waiters shares its polls, and is served in order", async (context) => {
  context.mock.method(performance, "now", () => 0);
  let answer = DENIAL;
  const seen = gateway(context, { peek: () => answer, check: () => ({ ...GRANT, limits: [{ ...SPENT, allowed: true }] }) });
  const [client, order] = [new Client(), []];
  const calls = Array.from({ length: 200 }, (_, number) => client.acquire("p", "k", { waitMs: Infinity }).then(() => order.push(number)));
  await until(() => seen.peek.length > 64);
  assert.deepEqual([seen.peek.length, seen.check.length], [65, 0]);
  answer = GRANT;
  await Promise.all(calls);
  assert.deepEqual(order, [...calls.keys()]);
});

test("a waiter repeats a charge of unknown outcome unchanged", async (context) => {
  for (const onUnavailable of ["throw", "deny"]) {
    const seen = gateway(context, { peek: [GRANT], check: [NEVER, NEVER, { ...GRANT, replayed: true }] });
    const client = new Client({ timeoutMs: 5, onUnavailable });
    assert.equal((await client.acquire("p", "k", { waitMs: HOUR_MS, timeoutMs: 10 })).allowed, true);
    assert.deepEqual(seen.check, Array(3).fill(seen.check[0]));
  }
});

test("a wait that ends in an outage gives its reservation back", async (context) => {
  const seen = gateway(context, { peek: [GRANT], reserve: [NEVER, { ...GRANT, handle: "h" }], refund: [{ changed: 1 }] });
  await assert.rejects(new Client().reserve("p", "k", { waitMs: 0, timeoutMs: 10 }), { mayHaveCharged: true });
  await until(() => seen.refund.length > 0);
  assert.deepEqual([seen.reserve[1], seen.refund], [seen.reserve[0], [{ handle: "h" }]]);
});

for (const [method, route, undoRoute] of [
  ["reserve", "reserve", "refund"],
  ["takePermit", "permits/take", "permits/release"],
]) {
  test(`${method} gives back a grant whose handle its caller does not get`, async (context) => {
    const warnings = captureWarnings(context);
    for (const [answer, timeoutMs, error] of [
      [NEVER, HOUR_MS, { name: "AbortError" }],
      [NEVER, 10, { code: "deadline", mayHaveCharged: true }],
      [failure("internal", true), HOUR_MS, { code: "internal", mayHaveCharged: true }],
    ]) {
      const seen = gateway(context, { [route]: [answer, { ...GRANT, handle: "h" }], [undoRoute]: [{}] });
      const stop = new AbortController();
      const call = new Client({ keepDenials: false })[method]("p", "k", { timeoutMs, signal: stop.signal });
      const failed = assert.rejects(call, error);
      await until(() => seen[route].length > 0);
      if (error.name) stop.abort();
      await failed;
      await until(() => seen[undoRoute].length > 0);
      assert.deepEqual([seen[route].slice(1), seen[undoRoute]], [[{ ...seen[route][0], retry: true }], [{ handle: "h" }]]);
    }
    await setImmediate();
    assert.doesNotMatch(warnings.join(), /stay charged/);
  });

  test(`${method} gives nothing back if it has the caller's identity, or was not charged`, async (context) => {
    for (const [answers, options] of [
      [[failure("internal", true)], { requestId: "r" }],
      [[failure("internal", true)], { idempotencyKey: "r" }],
      [[failure("internal")], {}],
      [[], { signal: AbortSignal.abort() }],
      [[failure("internal", true), DENIAL], {}],
    ]) {
      const seen = gateway(context, { [route]: answers });
      await assert.rejects(new Client()[method]("p", "k", options));
      await setImmediate();
      assert.deepEqual([seen[route].length, seen[undoRoute]], [answers.length, []]);
    }
  });
}

test("a wait with a request ID keeps its content, and moves on after a replayed denial", async (context) => {
  const stored = { ...DENIAL, replayed: true };
  const seen = gateway(context, { check: [stored, DENIAL, stored, GRANT], peek: [GRANT] });
  assert.equal((await new Client().acquire("p", "k", { requestId: "r", waitMs: HOUR_MS })).allowed, true);
  const content = { limits: [{ policy: "p", key: "k" }], max_delay_ms: HOUR_MS, request_ttl_ms: HOUR_MS + 600_000 };
  const ids = ["r", successor("r"), successor("r"), successor(successor("r"))];
  assert.deepEqual(seen.check, ids.map((id) => ({ ...content, request_id: id })));
});

test("a canceled wait refunds its grant, unless a repeat of its ID can use that", async (context) => {
  for (const requestId of [undefined, "r"]) {
    const stop = new AbortController();
    const seen = gateway(context, { peek: [GRANT], check: () => stop.abort() ?? { ...GRANT, handle: "h" }, refund: [{ changed: 1 }] });
    await assert.rejects(new Client().acquire("p", "k", { requestId, signal: stop.signal }), { name: "AbortError" });
    assert.deepEqual(seen.refund, requestId ? [] : [{ handle: "h" }]);
  }
});

test("a wait with a request ID passes the line only as a retry", async (context) => {
  let answer = { ...DENIAL, retry_after_ms: 1 };
  const seen = gateway(context, { peek: ({ limits }) => (limits[0].cost ? answer : GRANT), check: () => GRANT });
  const client = new Client();
  const acquire = (options) => client.acquire("p", "k", { waitMs: Infinity, ...options });
  const large = acquire({ cost: 9 });
  await until(() => seen.peek.length > 1);
  const small = acquire({ requestId: "new" });
  await acquire({ requestId: "old", retry: true });
  answer = GRANT;
  await Promise.all([large, small]);
  assert.deepEqual(seen.check.map((one) => one.limits[0].cost ?? one.request_id), ["old", 9, "new"]);
});

test("slots beyond the wait are denied, and refunded from the newest on", async (context) => {
  const slot = (hours) => {
    const delay = { delay_ms: hours * HOUR_MS };
    return { ...GRANT, ...delay, handle: `${hours}`, limits: [{ policy: "p", key: "k", allowed: true, ...delay }] };
  };
  const seen = gateway(context, { peek: () => slot(0), reserve: [0, 2, 3, 1].map(slot), refund: () => ({ changed: 1 }) });
  const client = new Client({ timeoutMs: 60_000 });
  const reserve = () => client.reserveAll([{ policy: "p", key: "k", fixed: true }], { waitMs: 600_000 });
  const [first, ...late] = await Promise.all(Array.from({ length: 4 }, reserve));
  assert.deepEqual([first.allowed, late.some((one) => one.allowed || one.handle)], [true, false]);
  assert.deepEqual(seen.refund.map((one) => one.handle), ["3", "2", "1"]);
});

test("a started settlement or refund completes after its signal aborts", async (context) => {
  for (const [route, ...amounts] of [["settle", 1], ["refund"]]) {
    const seen = gateway(context, { [route]: [failure("unavailable"), { changed: 1 }] });
    const stop = new AbortController();
    const call = new Client({ timeoutMs: 60_000 })[route]("handle", ...amounts, { signal: stop.signal });
    stop.abort();
    await assert.rejects(call, { name: "AbortError" });
    await until(() => seen[route].length === 2);
  }
});

test("the middleware refunds a refused request that the cluster may have charged", async (context) => {
  for (const answer of [failure("internal", true), { ...DENIAL, degraded: true, decided_by: "local" }]) {
    const seen = gateway(context, { policies: BILLED, check: [answer], refund: [failure("unavailable"), { changed: 1 }] });
    await visit({ client: new Client(), policy: "billed" }).catch(() => {});
    await until(() => seen.refund.length === 2);
    assert.deepEqual(seen.refund[1], { check: { ...seen.check[0], retry: true } });
  }
});

test("under the application's ID, a late grant is refunded before a repeat, unless it is a replay", async (context) => {
  for (const replayed of [false, true]) {
    const late = deferred();
    const seen = gateway(context, { check: [late, GRANT], refund: [{ changed: 1 }] });
    const client = new Client({ timeoutMs: 60_000 });
    const options = { ...(await orderId({ method: "GET" }, "r")), refundIfLate: true, timeoutMs: 10 };
    await assert.rejects(client.check("p", "k", options), { code: "deadline" });
    await assert.rejects(client.check("p", "k", options), /still being refunded/);
    const repeat = visit({ client, requestId: () => "r" });
    late.resolve({ ...GRANT, replayed });
    await repeat;
    assert.equal(seen.refund.length, replayed ? 0 : 1);
  }
});

test("the middleware sends a plain check if its random ID finds no memory, or its policy is not billed", async (context) => {
  const refused = gateway(context, { policies: BILLED, check: [failure("full"), GRANT] });
  assert.equal((await visit({ client: new Client({ proxyRetries: true }), policy: "billed" })).allowed, true);
  assert.deepEqual(Object.keys(refused.check[1]), ["limits"]);
  assert.deepEqual(Object.keys(checkHeaders()[1]), ["content-type"]);

  const seen = gateway(context, { check: [GRANT] });
  const client = new Client();
  await visit({ client });
  gateway(context, { policies: BILLED, check: (body) => seen.check.push(body) && { ...GRANT, replayed: true } });
  assert.equal((await visit({ client, policy: "billed" })).replayed, undefined);
  assert.deepEqual(seen.check.map(Object.keys), [["limits"], ["limits", "request_id"]]);
});

test("by default the middleware sends a plain check, and leaves its refund to the gateway", async (context) => {
  for (const [onUnavailable, expected] of [["throw", "true"], [{ p: "allow" }, "true"]]) {
    const seen = gateway(context, { check: [GRANT] });
    await visit({ client: new Client({ onUnavailable }) });
    assert.deepEqual(Object.keys(seen.check[0]), ["limits"]);
    assert.equal(checkHeaders()[0]["quorate-refund-if-late"], expected);
  }
});

test("the middleware repeats only a check that was not charged, and gives the repeat an ID", async (context) => {
  const seen = gateway(context, { check: [failure("unavailable", true), failure("unavailable"), GRANT] });
  const options = { client: new Client({ timeoutMs: 20_000 }) };
  assert.deepEqual([await visit(options), (await visit(options)).allowed], [503, true]);
  assert.deepEqual([seen.check.map((body) => "request_id" in body), seen.refund.length], [[false, false, true], 0]);
});

test("a check that has lost its ID is not repeated, and an impossible refund is logged", async (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  const seen = gateway(context, { policies: BILLED, check: [failure("full"), failure("unavailable", true)] });
  assert.equal(await visit({ client: new Client(), policy: "billed", cost: 3 }), 503);
  const warnings = warn.mock.calls.map((call) => call.arguments[0].match(/3 under the policy "billed" for the key "k", as its refund failed|got no decision/)?.[0]).sort();
  assert.deepEqual([seen.check.length, seen.refund.length, warnings], [2, 0, ['3 under the policy "billed" for the key "k", as its refund failed', "got no decision"]]);
});

test("the middleware refuses options that contradict each other", () => {
  const limits = [{ policy: "p" }];
  for (const options of [{ limits: [] }, { limits: [{}] }, { limits, policy: "p" }, { limits, requestId: "r" }, { limits, requestTtlMs: 1 }]) {
    assert.throws(() => expressMiddleware({ client: new Client(), ...options }), TypeError);
  }
  assert.throws(() => expressMiddleware({ client: new Client(), limits, refundIfLate: true }), /no option refundIfLate; remove it/);
});

test("Retry-After is seconds or an HTTP date", () => {
  const parse = (text) => parseRetryAfter(text, Date.UTC(1994, 10, 6, 8, 49));
  assert.deepEqual(["30", " 39.5 ", "4.03", "0", "Sat, 05 Nov 1994 08:49:37 GMT"].map(parse), [30_000, 39_500, 4030, 0, 0]);
  for (const date of ["Sun, 06 Nov 1994 08:49:37 GMT", "Sunday, 06-Nov-94 08:49:37 GMT", "Sun Nov  6 08:49:37 1994"]) {
    assert.equal(parse(date), 37_000, date);
  }
  for (const bad of [null, undefined, "", "-1", "1e3", "soon 5", "9".repeat(400)]) assert.equal(parse(bad), undefined);
});

test("a block refuses a duration that is no number", async () => {
  for (const bad of [null, undefined, "", "soon", "30000", true]) await assert.rejects(new Client().block("p", "k", bad), /parseRetryAfter/);
});

test("a floor has the units that the gateway reads", () => {
  for (const leave of [2000, "2k", " 2 K", "2,000", "2_000", "2e3", "0.002 million", "12.5 %"]) assert.equal(floorUnits(leave, 16_000), 2000);
  assert.deepEqual([floorUnits(undefined, 9), floorUnits("2 dozen", 9)], [0, Infinity]);
});
