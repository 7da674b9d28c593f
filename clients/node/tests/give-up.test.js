// Attempt numbers and give-ups, against mock gateways.
"use strict";

const assert = require("node:assert/strict");
const { createHash } = require("node:crypto");
const { json } = require("node:stream/consumers");
const { before, test } = require("node:test");
const { Client, requestLimiter } = require("..");
const { orderId } = require("../lib/order-id.js");
const { serve, until } = require("./cluster.js");

const GRANT = { allowed: true, degraded: false, decided_by: "cluster", limits: [] };
const DENIAL = { ...GRANT, allowed: false, status: 429, retry_after_ms: 1 };
const NO_ROUTE = { proxyStatus: 404 };
const REQUEST = { method: "GET" };
const NEVER = new Promise(() => {});
const failure = (code, mayHaveCharged = false) => ({ code, detail: code, may_have_charged: mayHaveCharged });
const successor = (id) => `after:${createHash("sha256").update(id).digest("hex")}`;
const admit = (client, options) => requestLimiter({ client, policy: "p", key: () => "k", requestId: () => "r", ...options })(REQUEST);
const bound = async (id) => (await orderId(REQUEST, id)).requestId;
/** The ID that `admit` sends by default. */
let order;
before(async () => (order = await bound("r")));

/**
 * Starts a gateway that answers each request by the function or the list for its route, and returns a client of it.
 * `seen` has the headers, `socket` and `body` of each route's requests. An answer with `isFiltered` does not repeat the attempt number,
 * and one with `proxyStatus` is a proxy's.
 */
async function start(context, routes, options) {
  const seen = { check: [], peek: [], reserve: [], refund: [], batch: [], "give-up": [] };
  const url = await serve(context, async (request, response) => {
    const route = request.url.replace("/v1/", "");
    const call = { ...request.headers, socket: request.socket, body: await json(request).catch(() => undefined) };
    // Middleware first peeks at a cost of 0, to learn its policy.
    if (route === "peek" && call.body.limits?.[0].cost === 0) return response.end(JSON.stringify(GRANT));
    const index = seen[route].push(call) - 1;
    const { replayed, isFiltered, proxyStatus = 200, ...body } = await (Array.isArray(routes[route]) ? routes[route][index] : routes[route](call));
    if (call["quorate-attempt"] && !isFiltered && !body.code) response.setHeader("quorate-attempt", call["quorate-attempt"]);
    response.writeHead(proxyStatus, { "idempotent-replayed": `${replayed}`, "quorate-batch": "64" }).end(JSON.stringify(body));
  });
  return { seen, client: new Client({ url, timeoutMs: 60_000, ...options }) };
}

/** Makes a check whose caller leaves once the gateway has it. */
async function abandonedCheck(client, seen) {
  const stop = new AbortController();
  const sent = seen.check.length;
  const check = client.check("p", "k", { requestId: order, refundIfLate: true, signal: stop.signal });
  await until(() => seen.check.length > sent);
  stop.abort();
  await assert.rejects(check, { name: "AbortError" });
}

/** @returns {Promise<unknown> & { resolve: Function }} */
function deferred() {
  let resolve;
  return Object.assign(new Promise((settle) => (resolve = settle)), { resolve });
}

test("each call that may move on or give up has a number of its own, and shares no batch", async (context) => {
  const { client, seen } = await start(context, { check: () => GRANT, reserve: () => GRANT });
  const requestId = "r";
  for (const [route, superseded, call] of [
    ["check", "refunded, lapsed", () => admit(client)],
    ["check", "refunded", () => client.check("p", "k", { requestId, chargeIfRefunded: true })],
    ["check", undefined, () => client.check("p", "k", { requestId, refundIfLate: true })],
    ["check", "denied", () => client.acquire("p", "k", { requestId })],
    ["reserve", "denied", () => client.reserve("p", "k", { requestId, waitMs: 0, waitWithId: true })],
  ]) {
    await Promise.all([call(), call()]);
    const [one, other] = seen[route].splice(0);
    assert.match(one["quorate-attempt"], /^[0-9a-f]{16}$/);
    assert.notEqual(one["quorate-attempt"], other["quorate-attempt"]);
    assert.equal(one["quorate-supersede"], superseded);
  }
  await client.check("p", "k", { requestId });
  await client.check("p", "k", { refundIfLate: true });
  assert.deepEqual([seen.check.map((one) => one["quorate-attempt"]), seen.batch], [[undefined, undefined], []]);
});

test("resends and successors share a number, and the last ID is given up", async (context) => {
  const check = [failure("unavailable", true), failure("superseded"), { ...DENIAL, degraded: true, decided_by: "local" }];
  const { client, seen } = await start(context, { check, "give-up": [failure("unavailable", true), { changed: 1 }] });
  assert.equal((await admit(client, { requestTtlMs: 60_000 })).status, 429);
  await until(() => seen["give-up"].length === 2);
  const attempt = seen.check[0]["quorate-attempt"];
  assert.deepEqual(seen.check.map((one) => [one.body.request_id, one["quorate-attempt"]]), [order, order, successor(order)].map((id) => [id, attempt]));
  assert.deepEqual(seen["give-up"][1].body, { attempt, check: seen.check[2].body });
});

test("a denial whose rollback is unfinished is repeated by a wait, and given up when the call ends", async (context) => {
  const [spent, other] = ["p", "q"].map((policy) => ({ policy, key: policy }));
  const denial = (...limits) => ({ ...DENIAL, replayed: true, limits: [{ ...spent, allowed: false, retry_after_ms: 1 }, ...limits] });
  const charged = { ...other, allowed: true, charged: true };
  const check = [denial(), denial(charged), failure("superseded"), GRANT, denial(), denial(charged)];
  const { client, seen } = await start(context, { check, "give-up": () => ({ changed: 0 }) });
  assert.equal((await client.acquireAll([spent, other], { requestId: "r" })).allowed, true);
  assert.deepEqual(seen.check.map((one) => one.body.request_id), ["r", "r", "r", successor("r")]);

  assert.equal((await client.acquireAll([spent, other], { requestId: "waits", waitMs: 0 })).allowed, false);
  await until(() => seen["give-up"].length === 1);
  assert.equal((await client.checkAll([spent, other], { requestId: "checks", refundIfLate: true })).allowed, false);
  await until(() => seen["give-up"].length === 2);
  assert.deepEqual(seen["give-up"].map((one) => one.body.check.request_id), ["waits", "checks"]);
});

test("a call gives up only if it may hold a grant that it does not serve", async (context) => {
  for (const [answer, settings, giveUps] of [
    [failure("internal", true), {}, 1],
    [failure("internal"), { proxyRetries: true }, 1],
    [failure("internal"), {}, 0],
    [failure("unknown_policy"), { proxyRetries: true }, 0],
    [{ ...GRANT, degraded: true, decided_by: "fail_open" }, {}, 0],
    [DENIAL, {}, 0],
  ]) {
    const { client, seen } = await start(context, { check: [answer], peek: [GRANT], "give-up": [{ changed: 1 }] }, { ...settings, maxConnections: 1 });
    await admit(client).catch(() => {});
    // It queues behind any give-up.
    await client.peek("p", "k");
    assert.equal(seen["give-up"].length, giveUps, JSON.stringify([answer, settings]));
  }
});

test("a long chain of denials ends in a denial, and one of refunds in an error", async (context) => {
  const denying = await start(context, { check: (call) => (call["quorate-supersede"].includes("lapsed") ? failure("superseded") : DENIAL) });
  assert.deepEqual([(await admit(denying.client)).status, denying.seen.check.length], [429, 64]);
  const refunding = await start(context, { check: () => failure("superseded") });
  await assert.rejects(admit(refunding.client), { code: "idempotency_key_reused", status: 503 });
});

test("without give-ups, a late grant is refunded before a repeat, unless it is a replay", async (context) => {
  for (const [refusal, replayed] of [[NO_ROUTE, false], [failure("unavailable"), false], [NO_ROUTE, true]]) {
    const late = deferred();
    const check = () => (seen.check.length === 1 ? late : { ...GRANT, used: seen.refund.length });
    const { client, seen } = await start(context, { check, refund: [{ changed: 1 }], "give-up": () => refusal });
    await abandonedCheck(client, seen);
    await assert.rejects(client.check("p", "k", { requestId: order, refundIfLate: true, timeoutMs: 10 }), /still being refunded/);
    const repeat = admit(client);
    late.resolve({ ...GRANT, replayed, isFiltered: true });
    assert.equal((await repeat).decision.used, replayed ? 0 : 1);
  }
});

test("a late grant that has been given up is not refunded too", async (context) => {
  const late = deferred();
  const { client, seen } = await start(context, { check: [late, GRANT, GRANT], "give-up": [{ changed: 1 }] });
  await abandonedCheck(client, seen);
  assert.equal((await admit(client)).allowed, true);
  late.resolve(GRANT);
  await admit(client);
  assert.deepEqual(seen.refund, []);
});

test("once a number has taken effect, a canceled check closes its connection, and a repeat waits for no give-up", async (context) => {
  const slow = deferred();
  const { client, seen } = await start(context, { check: [GRANT, NEVER, GRANT], "give-up": [slow] });
  await admit(client, { requestId: () => "earlier" });
  await abandonedCheck(client, seen);
  await client.check("p", "k", { requestId: order, refundIfLate: true });
  await until(() => seen.check[1].socket.destroyed && seen["give-up"].length === 1);
  slow.resolve({ changed: 0 });
});

test("middleware keeps a request open beyond its timeout only behind a proxy that is known to drop numbers", async (context) => {
  const late = deferred();
  const [earlyId, answeredId, lateId] = await Promise.all(["early", "answered", "late"].map(bound));
  const check = (call) => ({ [earlyId]: NEVER, [answeredId]: { ...GRANT, isFiltered: true }, [lateId]: late })[call.body.request_id];
  const { client, seen } = await start(context, { check, refund: [{ changed: 1 }], "give-up": () => NO_ROUTE });
  const leave = async (requestId) => {
    const stop = new AbortController();
    const leaving = { check: (policy, key, options) => client.check(policy, key, { ...options, signal: stop.signal }) };
    const request = admit(leaving, { requestId: () => requestId });
    await until(async () => seen.check.at(-1)?.body.request_id === (await bound(requestId)));
    stop.abort();
    await assert.rejects(request, { name: "AbortError" });
  };
  await leave("early");
  // A request that stayed open would hold its repeat back.
  await assert.rejects(client.check("p", "k", { requestId: earlyId, timeoutMs: 10 }), /gave no answer/);
  await admit(client, { requestId: () => "answered" });
  await leave("late");
  late.resolve({ ...GRANT, isFiltered: true });
  await until(() => seen.refund.length === 1);
  assert.equal(seen.refund[0].body.check.request_id, lateId);
});

test("an open breaker refuses a repeat at once, and neither sends it nor gives it up", async (context) => {
  const recovered = deferred();
  const answer = (body) => () => recovered.then(() => body);
  const { client, seen } = await start(context, { check: answer(GRANT), peek: answer(GRANT), "give-up": answer({ changed: 1 }) }, { timeoutMs: 300 });
  assert.equal((await admit(client)).status, 503);
  for (const retry of [false, true]) {
    const { cause } = await client.check("p", "k", { requestId: order, retry, refundIfLate: true, onUnavailable: "deny" });
    assert.match(cause.message, /fail fast/);
  }
  recovered.resolve();
  await client.peek("p", "k", { timeoutMs: 60_000 });
  await until(() => seen["give-up"].length > 0);
  assert.ok(seen.check.length <= 1);
  assert.equal(seen["give-up"].length, 1);
});

test("a call that is canceled before its request is written is never sent", async (context) => {
  const { client, seen } = await start(context, { check: () => GRANT, peek: () => GRANT, "give-up": () => ({ changed: 0 }) }, { maxConnections: 1 });
  for (const [method, options] of [["check", { refundIfLate: true }], ["acquire", {}]]) {
    const stop = new AbortController();
    const call = client[method]("p", "k", { requestId: "r", signal: stop.signal, ...options });
    // No request is written in the turn of the event loop that starts it.
    process.nextTick(() => Promise.resolve().then(() => process.nextTick(() => stop.abort())));
    await assert.rejects(call, { name: "AbortError" });
    await client.peek("p", "k");
  }
  assert.deepEqual(seen.check, []);
});

test("a canceled wait is not sent from the queue, or again after an attempt that charged nothing", async (context) => {
  const [stop, first] = [new AbortController(), deferred()];
  const { client, seen } = await start(context, { check: [first, GRANT, GRANT] }, { maxConnections: 1 });
  const waits = ["sent", "queued"].map((key) => client.acquire("p", key, { requestId: "r", signal: stop.signal }));
  await until(() => seen.check.length === 1);
  stop.abort();
  await assert.rejects(waits[1], { name: "AbortError" });
  first.resolve(failure("unavailable"));
  await assert.rejects(waits[0], { name: "AbortError" });
  assert.equal(seen.check.length, 1);
});
