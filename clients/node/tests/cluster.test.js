// The client, the middleware and the store, against real nodes.
"use strict";

const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const { subscribe, unsubscribe } = require("node:diagnostics_channel");
const { once } = require("node:events");
const path = require("node:path");
const { after, before, test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const express = require("express");
const { Client, QuorateStore, expressMiddleware } = require("..");
const { collect, serve, startCluster, until } = require("./cluster.js");

const POLICIES = `policy = [
    { name = "two", algorithm = "sliding_log", limit = 2, window = "24h", max_cost = 2 },
    { name = "fifty", algorithm = "sliding_log", limit = 50, window = "24h" },
    { name = "off", algorithm = "sliding_log", limit = 9999, window = "1h", mode = "disabled" },
    { name = "jobs", algorithm = "concurrency", limit = 1, ttl = "1m" },
    { name = "paced", algorithm = "leaky_bucket", queue = 5, rate = "1/m" },
    { name = "slow", algorithm = "leaky_bucket", queue = 5, rate = "30/h" },
    { name = "billed", algorithm = "fixed_window", limit = 9, calendar = "month", record_usage = true, final_after = "1h" },
    { name = "wallet", algorithm = "fixed_window", limit = 0, calendar = "month", record_usage = true, credits = true },
]
plan = [{ name = "trial", limits.billed = {} }, { name = "pro", limits.billed = { limit = 1000 } }]`;

/** @type {Awaited<ReturnType<typeof startCluster>>} */
let cluster;
/** @type {Client} */
let client;

before(async () => {
  cluster = await startCluster(POLICIES);
  client = new Client({ url: cluster.url, timeoutMs: 20_000 });
});
after(() => cluster.stop());

test("checks, peeks, refunds and resets", async () => {
  const granted = await client.check("two", "a", { cost: 2, refundable: true });
  assert.deepEqual([granted.allowed, granted.remaining, granted.used, granted.resetAfterMs], [true, 0, 2, 86_400_000]);
  const denied = await client.checkAll([{ policy: "fifty", key: "a" }, { policy: "two", key: "a" }]);
  assert.deepEqual(denied.limits.map((one) => [one.allowed, one.charged]), [[true, false], [false, false]]);
  assert.equal(await client.refund(granted.handle), 1);
  assert.equal((await client.adjust("fifty", "a", 60)).used, 60);
  assert.equal((await client.peek("fifty", "a")).allowed, false);
  assert.deepEqual([await client.reset("fifty", "a"), await client.reset("fifty", "a")], [true, false]);
  await assert.rejects(client.check("tow", "a"), { code: "unknown_policy", mayHaveCharged: false });
});

test("concurrent calls share batches, and get the answers of single calls", async (context) => {
  await client.peek("fifty", "batched");
  const paths = [];
  const record = ({ request }) => paths.push(request.path);
  subscribe("http.client.response.finish", record);
  context.after(() => unsubscribe("http.client.response.finish", record));
  const burst = () => Promise.all(Array.from({ length: 60 }, (_, id) => client.check("fifty", "batched", { requestId: `${id}` })));
  const first = await burst();
  const [repeats] = await Promise.all([burst(), assert.rejects(client.check("tow", "a", { requestId: "r" }), { code: "unknown_policy" })]);
  assert.ok(paths.includes("/v1/batch") && paths.length < 20, `${paths}`);
  assert.equal(first.filter((one) => one.allowed).length, 50);
  assert.deepEqual(repeats.map((one) => one.allowed && one.replayed), first.map((one) => one.allowed));
  const names = (one) => [one, one.headers, one.problem].map((part) => Object.keys(part).sort());
  assert.deepEqual(names(first.find((one) => !one.allowed)), names(await client.check("fifty", "batched", { requestId: "lone" })));
});

test("reservations and permits", async () => {
  assert.equal(await client.settle((await client.reserve("fifty", "b", { cost: 40 })).handle, 12), 1);
  assert.equal((await client.peek("fifty", "b", { cost: 0 })).used, 12);
  const handle = await client.renewPermit((await client.takePermit("jobs", "b")).handle);
  assert.equal((await client.takePermit("jobs", "b")).allowed, false);
  assert.equal(await client.releasePermit(handle), true);
  assert.equal((await client.takePermit("jobs", "b")).allowed, true);
});

test("a settlement's amounts follow the caller's limits, or their names", async () => {
  for (const [key, actual] of [["listed", [9000, 7]], ["named", { fifty: 7, off: 9000 }]]) {
    const limits = [{ policy: "off", key, cost: 9999 }, { policy: "fifty", key, cost: 10 }, { policy: "two", key, fixed: true }];
    const { handle } = await client.reserveAll(limits);
    await assert.rejects(client.settle(handle, { fifty: undefined }), { name: "TypeError" });
    await assert.rejects(client.settle(handle, { fity: 7 }), { code: "not_applicable" });
    assert.equal((await client.settleOutcome(handle, actual)).used, 7);
  }
});

test("a late copy of a denied call is not charged", async (context) => {
  const { handle } = await client.reserve("fifty", "late", { cost: 50 });
  const sent = context.mock.method(globalThis, "fetch");
  assert.equal((await client.reserve("fifty", "late")).allowed, false);
  await client.refund(handle);
  assert.equal((await fetch(...sent.mock.calls[0].arguments)).status, 429);
  await assert.rejects(client.takePermit("fifty", "late"), { code: "not_applicable", mayHaveCharged: false });
});

test("a floor, a fixed part and a block", async () => {
  const limits = [{ policy: "two", key: "f", fixed: true }, { policy: "fifty", key: "f", cost: 30, leave: "30%" }];
  const { handle } = await client.reserveAll(limits);
  assert.equal((await client.check("fifty", "f", { cost: 6, leave: 15 })).allowed, false);
  assert.equal((await client.peek("fifty", "f", { cost: 5, leave: "30%" })).allowed, true);
  const { changed, used, remaining } = await client.settleOutcome(handle, 12);
  assert.deepEqual([changed, used, remaining, (await client.peek("two", "f", { cost: 0 })).used], [1, 12, 38, 1]);
  assert.equal(await client.block("fifty", "f", 60_000), 60_000);
  assert.ok((await client.block("fifty", "f", 1)) > 30_000);
  assert.equal((await client.check("fifty", "f")).allowed, false);
  assert.equal((await client.check("fifty", "f")).reason, "block");
  assert.deepEqual([await client.unblock("fifty", "f"), await client.unblock("fifty", "f")], [{ wasBlocked: true }, { wasBlocked: false }]);
  assert.equal((await client.check("fifty", "f")).used, 13);
  await assert.rejects(client.check("fifty", "f", { leave: 0.3 }), { code: "malformed", message: /leave/ });
  await assert.rejects(client.checkAll(limits), { name: "TypeError", message: /fixed/ });
});

test("waiters notice a settlement, and are served in order", async () => {
  const { handle } = await client.reserve("fifty", "w", { cost: 45 });
  const large = client.reserve("fifty", "w", { cost: 30, waitMs: 20_000 });
  // Once the large call waits, a small one that would fit may not pass it.
  while ((await client.acquire("fifty", "w", { cost: 0, waitMs: 0 })).allowed);
  const small = [1, 2, 3].map(() => client.acquire("fifty", "w", { cost: 2, waitMs: 20_000 }));
  const stop = new AbortController();
  const canceled = client.acquire("fifty", "w", { signal: stop.signal });
  stop.abort(new Error("canceled"));
  await assert.rejects(canceled, /canceled/);
  assert.equal((await client.acquire("fifty", "w", { cost: 51, waitMs: 3_600_000 })).retryAfterMs, undefined);
  assert.deepEqual((await client.acquire("fifty", "w", { waitMs: 1 })).limits.map((one) => one.allowed), [false]);
  await client.settle(handle, 10);
  assert.equal((await large).used, 40);
  assert.deepEqual((await Promise.all(small)).map((one) => one.used).sort(), [42, 44, 46]);
  assert.equal((await client.acquireAll([{ policy: "fifty", key: "w", cost: 5 }], { waitMs: 10 })).allowed, false);
  assert.equal((await client.acquire("fifty", "w", { cost: 40, leave: 11, waitMs: 3_600_000 })).retryAfterMs, undefined);
  await assert.rejects(client.reserve("fifty", "w", { waitMs: 1, requestId: "r" }), /cannot wait/);
});

test("a call that is canceled in a queue refunds its charge", async () => {
  const limits = [{ policy: "paced", key: "q" }, { policy: "fifty", key: "q", cost: 20 }];
  const used = async () => (await client.peek("fifty", "q", { cost: 0 })).used;
  const { handle } = await client.acquireAll(limits, { refundable: true });
  const stop = new AbortController();
  const queued = client.acquireAll(limits, { waitMs: 3_600_000, signal: stop.signal });
  while ((await used()) < 40);
  stop.abort(new Error("canceled"));
  await assert.rejects(queued, /canceled/);
  await client.refund(handle);
  assert.equal(await used(), 0);
});

test("a waiter that only another client could help holds nobody up", async (context) => {
  const other = new Client({ url: cluster.url, timeoutMs: 20_000 });
  const { handle } = await other.reserve("fifty", "aside", { cost: 45, ttlMs: 600_000 });
  const options = { cost: 30, waitMs: 600_000 };
  assert.equal((await client.acquire("fifty", "aside", { ...options, waitForSettlements: false })).allowed, false);
  const sent = context.mock.method(globalThis, "fetch");
  const large = client.acquire("fifty", "aside", options);
  await until(() => sent.mock.callCount() > 1);
  assert.equal((await client.acquire("fifty", "aside", { cost: 5, waitMs: 0 })).allowed, true);
  await other.settle(handle, 10);
  assert.equal((await large).used, 45);
});

test("one signal frees all the slots that it cancels", async () => {
  const used = async () => (await client.peek("slow", "all", { cost: 0 })).used;
  await client.check("slow", "all");
  const stop = new AbortController();
  const calls = [1, 2, 3].map(() => client.acquire("slow", "all", { waitMs: 7_200_000, signal: stop.signal }));
  await until(async () => (await used()) === 4);
  stop.abort();
  await Promise.allSettled(calls);
  assert.equal(await used(), 1);
});

test("a wait extends the time to live of a paced reservation only", async () => {
  for (const policy of ["slow", "two"]) {
    const limits = [{ policy, key: "ttl", fixed: true }, { policy: "fifty", key: "ttl" }];
    const { handleExpiresAtMs } = await client.reserveAll(limits, { waitMs: 600_000 });
    assert.equal(handleExpiresAtMs > Date.now() + 300_000, policy === "slow");
  }
});

test("a repeat of a wait finds its grant behind a stored denial", async (context) => {
  const sent = context.mock.method(globalThis, "fetch");
  for (const [method, more] of [["acquire", {}], ["reserve", { waitWithId: true }]]) {
    const { handle } = await client.reserve("two", method, { cost: 2 });
    const call = () => client[method]("two", method, { cost: 2, requestId: "r", retry: true, waitMs: 60_000, ...more });
    sent.mock.resetCalls();
    const first = call();
    await until(() => sent.mock.callCount() > 1);
    await client.refund(handle);
    assert.equal((await first).allowed, true);
    const { allowed, replayed } = await call();
    assert.deepEqual([allowed, replayed], [true, true]);
  }
});

test("a repeat says how its grant has ended", async () => {
  const outcome = ({ ended, limits }) => [ended, limits[0].staysCharged];
  const check = () => client.check("fifty", "ended", { cost: 3, requestId: "checked" });
  assert.equal(await client.refund(await check()), 1);
  assert.deepEqual(outcome(await check()), ["refunded", 0]);
  const reserve = () => client.reserve("fifty", "ended", { cost: 30, requestId: "reserved" });
  await client.settle((await reserve()).handle, 7);
  assert.deepEqual(outcome(await reserve()), ["settled", 7]);
  assert.equal(await client.refund(await client.check("fifty", "ended", { cost: 44 })), 0);
  await assert.rejects(client.refund(await client.check("fifty", "ended")), /no handle/);
});

test("the middleware charges several limits once for an ID, and anew after a refund", async (context) => {
  const limits = [{ policy: "fifty", cost: 5 }, { policy: "two" }, { policy: () => undefined }];
  const app = express().use(expressMiddleware({ client, limits, key: () => "paid", requestId: (request) => request.query.id }));
  let decision;
  const url = await serve(context, app.get("/", (_, response) => response.json((decision = response.locals.quorate))));
  const get = async (id) => {
    const response = await fetch(`${url}/?id=${id}`);
    return [response.status, (await response.json()).replayed, (await client.peek("fifty", "paid", { cost: 0 })).used];
  };
  assert.deepEqual([await get("a"), await get("a")], [[200, undefined, 5], [200, true, 5]]);
  assert.equal(await client.refund(decision), 2);
  assert.deepEqual([await get("a"), await get("a")], [[200, undefined, 5], [200, true, 5]]);
  assert.deepEqual([await get("b".repeat(300)), await get("")], [[200, undefined, 10], [429, undefined, 10]]);
});

test("a handler that refunds a replay leaves the served request billed", async (context) => {
  for (const [when, status] of [["now", 200], ["finish", 200], ["close", 200], ["later", 500]]) {
    const middleware = expressMiddleware({ client, policy: "fifty", key: () => when, requestId: () => "order" });
    const refunds = [];
    const app = express().get("/", middleware, (_, response) => {
      const { quorate } = response.locals;
      if (quorate.replayed) {
        const due = when === "later" ? sleep(100) : when === "now" || once(response, when);
        refunds.push(Promise.resolve(due).then(() => client.refund(quorate)));
      }
      response.sendStatus(quorate.replayed ? status : 200);
    });
    const url = await serve(context, app);
    assert.deepEqual([(await fetch(url)).status, (await fetch(url)).status], [200, status]);
    assert.deepEqual([await Promise.all(refunds), (await client.peek("fifty", when, { cost: 0 })).used], [[0], 1], when);
  }
});

test("a grant that its caller has missed is refunded", async (context) => {
  const send = fetch;
  const stop = new AbortController();
  const lose = async (...request) => {
    assert.equal((await send(...request)).status, 200);
    stop.abort();
    throw stop.signal.reason;
  };
  context.mock.method(globalThis, "fetch", lose, { times: 1 });
  await assert.rejects(client.check("fifty", "missed", { refundIfLate: true, signal: stop.signal }), { name: "AbortError" });
  await until(async () => (await client.peek("fifty", "missed", { cost: 0 })).used === 0);
});

test("a subscription is converted, canceled and resumed", async () => {
  const seconds = Math.floor(Date.now() / 1000) - 60;
  const anchor = new Date(seconds * 1000).toISOString().replace(".000", "");
  const trial = await client.assignPlan("acme", "trial", { anchor: `${anchor}[Europe/Paris]` });
  assert.deepEqual(trial.warnings.map((one) => one.code), ["anchor_zone_dropped"]);
  await client.adjust("billed", "acme", 7);
  const converted = await client.assignPlan("acme", "pro", { anchor: seconds, endPeriod: true, asOf: seconds + 0.5 });
  assert.deepEqual(converted, { previous: { key: "acme", plan: "trial", anchor }, ignored: false, warnings: [] });
  assert.equal((await client.unassignPlan("acme", { asOf: new Date(anchor) })).ignored, true);
  await client.adjust("billed", "acme", 30);
  const windows = await client.usage("billed", "acme");
  assert.deepEqual(windows.map((row) => [row.plan, row.used, row.closing]), [["trial", 7, true], ["pro", 30, false]]);
  const ended = client.listUsage("billed", { ended: true });
  assert.deepEqual([await collect(ended), ended.closing], [[], 1]);
  assert.deepEqual(await collect(client.listUsage("billed", { plan: "pro", overPercent: 3 })), [windows[1]]);

  const { scheduled } = await client.unassignPlan("acme", { at: "period-end" });
  assert.deepEqual(scheduled, { at: windows[1].end, endPeriod: false });
  await client.assignPlan("later", "trial", { at: scheduled.at });
  assert.deepEqual(await collect(client.planMembers()), [{ key: "acme", plan: "pro", anchor, scheduled }]);
  const upcoming = await collect(client.planMembers("trial", { upcoming: true }));
  assert.deepEqual(upcoming, [{ key: "later", scheduled: { ...scheduled, plan: "trial" } }]);
  await client.assignPlan("acme", "trial", { at: "period-end" });
  assert.deepEqual(await collect(client.planMembers("trial")), []);
  await client.unschedulePlan("acme");
  assert.deepEqual(await collect(client.planMembers("pro")), [{ key: "acme", plan: "pro", anchor }]);
  await assert.rejects(client.reset("billed", "acme"), { code: "needs_force" });
  assert.deepEqual(await client.resetOutcome("billed", "acme", { force: true }), { hadState: true, cleared: 30 });
  await assert.rejects(client.unassignPlan("acme", { at: Date.now() }), { code: "malformed", message: /milliseconds/ });
  await assert.rejects(client.unassignPlan("acme", { at: new Date("soon") }), { code: "malformed" });
});

test("credits are added once, spent, voided and owed", async () => {
  const add = (units) => client.addCredits("wallet", "buyer", units, { id: "order", expires: "period-end" });
  const { reason, credits, retryAfterMs, problem } = await client.check("wallet", "buyer");
  assert.deepEqual([reason, credits, retryAfterMs], ["credits", 0, undefined]);
  assert.match(problem.detail, /credits/);
  assert.deepEqual([await add(10), await add(10)], [{ changed: true, units: 10, balance: 10 }, { changed: false, units: 0, balance: 10 }]);
  assert.equal((await client.check("wallet", "buyer")).credits, 9);
  await assert.rejects(add(11), { code: "not_applicable" });
  assert.deepEqual(await client.voidCredits("wallet", "buyer", { id: "order" }), { changed: true, units: 9, balance: 0 });
  assert.equal((await client.adjust("wallet", "buyer", 2)).credits, -2);
  const [{ fromCredits, end }] = await client.usage("wallet", "buyer");
  const { balance, lots: [{ voidedAt, addedAt, ...lot }] } = await client.credits("wallet", "buyer");
  assert.deepEqual([fromCredits, balance, lot], [3, -2, { id: "order", units: 10, spent: 1, left: 0, lost: 9, expires: end }]);
  assert.ok(Date.parse(addedAt) <= Date.parse(voidedAt));
  assert.ok(Date.parse(voidedAt) < Date.parse(end));
  assert.deepEqual(await collect(client.listCredits("wallet", { below: 0 })), [{ key: "buyer", balance: -2 }]);
  assert.deepEqual(await collect(client.listCredits("wallet", { below: -2 })), []);
});

test("an amount or a time that JSON cannot hold is refused, and does not become a default", async () => {
  const { handle } = await client.reserve("wallet", "careless", { cost: 0 });
  for (const call of [
    () => client.addCredits("wallet", "careless", undefined, { id: "pack" }),
    () => client.addCredits("wallet", "careless", 5, { id: "pack", expires: new Date(NaN) }),
    () => client.adjust("wallet", "careless", undefined),
    () => client.adjust("wallet", "careless", NaN),
    () => client.check("wallet", "careless", { cost: NaN }),
    () => client.settle(handle, undefined),
    () => client.settle(handle, [undefined]),
    () => client.assignPlan("careless", undefined),
    () => client.unassignPlan("careless", { at: new Date(NaN) }),
    () => client.setOverride("wallet", "careless", { limit: 5, ttlMs: NaN }),
  ]) {
    await assert.rejects(call, { code: "malformed", mayHaveCharged: false }, `${call}`);
  }
});

test("a partial void shows in the lots, and a negative adjustment says what it gave back", async () => {
  await client.addCredits("wallet", "refunded", 100, { id: "pack" });
  assert.equal((await client.voidCredits("wallet", "refunded", { id: "pack", units: 40 })).balance, 60);
  for (const units of [NaN, undefined, null, "40"]) {
    await assert.rejects(client.voidCredits("wallet", "refunded", { id: "pack", units }), { name: "TypeError", message: /leave it out/ });
  }
  await client.adjust("wallet", "refunded", 70);
  assert.equal((await client.usage("wallet", "refunded"))[0].owed, 10);
  assert.equal((await client.adjust("wallet", "refunded", -99)).givenBack, 70);
  const [lot] = (await collect(client.listCredits("wallet", { lots: true }))).find(({ key }) => key === "refunded").lots;
  assert.deepEqual([lot.spent, lot.lost, lot.left, lot.voidUnits], [0, 40, 60, 40]);
});

test("an overtaken sync reads again, and ends a cached denial", async (context) => {
  const key = "subscriber";
  context.after(() => client.erase(key, { force: true }));
  const allowed = async () => (await client.check("billed", key, { cost: 9 })).allowed;
  const revision = await client.planRevision(key);
  assert.deepEqual([await allowed(), await allowed()], [true, false]);
  const next = { plan: null, at: "2099-01-01T00:00:00Z" };
  let reads = 0;
  const { previous, scheduled } = await client.syncPlan(key, async () => {
    if (++reads === 1) await client.syncPlan(key, { plan: "trial" }, { revision });
    return { plan: "pro", next };
  });
  assert.deepEqual([reads, previous, scheduled, await allowed()], [2, { key, plan: "trial" }, { at: next.at, endPeriod: false }, true]);
  await assert.rejects(client.syncPlan(key, { plan: null }, { revision }), { code: "stale_revision" });
  await assert.rejects(client.syncPlan(key, { plan: "gold" }), { code: "unknown_plan" });
  assert.equal((await client.syncPlan(key, { plan: null }, { dryRun: true })).scheduled, undefined);
  const explained = await client.explain(key);
  assert.deepEqual([explained.scheduled, explained.policies.map((one) => [one.plan, one.used])], [scheduled, [["pro", 18]]]);
});

test("a key is overridden, explained and erased", async () => {
  const [policy, key] = ["billed", "leaver"];
  const allowed = async () => (await client.check(policy, key, { cost: 5 })).allowed;
  const { replaced, expiresAtMs } = await client.setOverride(policy, key, { limit: 5, ttlMs: 600_000, reason: "ticket" });
  const override = { policy, key, limit: 5, expiresAtMs, reason: "ticket" };
  assert.deepEqual([replaced, await collect(client.overrides(policy))], [false, [override]]);
  assert.equal(await allowed(), true);
  const [report] = (await client.explain(key, { policy })).policies;
  assert.deepEqual([report.override, report.limit, report.remaining, report.used, report.recentDenials], [override, 5, 0, 5, []]);
  await assert.rejects(client.explain(key, { policy: "missing" }), { code: "unknown_policy" });
  assert.deepEqual(await client.removeOverride(policy, key), { removed: true });

  await assert.rejects(client.erase(key), { code: "needs_force", mayHaveCharged: false });
  const held = [{ policy, state: true, overridden: false, totals: 1, used: 5, lots: 0, balance: 0 }];
  const preview = await client.erase(key, { force: true, dryRun: true });
  assert.deepEqual([preview.policies, preview.needsForce, await allowed()], [held, true, false]);
  assert.deepEqual([(await client.erase(key, { force: true })).policies, await allowed()], [held, true]);
  await client.erase(key, { force: true });
  assert.deepEqual((await client.explain(key)).policies, []);
});

test("a waiter for credits notices a new lot", async (context) => {
  const limit = { policy: "wallet", key: "waiter", cost: 5 };
  const waitMs = 600_000;
  assert.equal((await client.acquireAll([limit], { waitMs, waitForSettlements: false })).reason, "credits");
  assert.equal((await client.acquireAll([limit, { policy: "fifty", key: "waiter", cost: 51 }], { waitMs })).allowed, false);
  const sent = context.mock.method(globalThis, "fetch");
  const waiting = client.acquireAll([limit], { waitMs });
  await until(() => sent.mock.callCount() > 0);
  await sent.mock.calls[0].result;
  await client.addCredits("wallet", "waiter", 8, { id: "order" });
  assert.equal((await waiting).credits, 3);
});

test("a repeat with a request ID gets the first answer", async () => {
  const options = { requestId: "r", requestTtlMs: 60_000 };
  for (const call of [
    () => client.check("fifty", "checked", options),
    () => client.reserve("fifty", "reserved", options),
    () => client.takePermit("jobs", "held", options),
    () => client.adjust("fifty", "adjusted", 1, options),
  ]) {
    const [first, repeat] = [await call(), await call()];
    assert.deepEqual([first.used, repeat.used, repeat.replayed, repeat.handle], [1, 1, true, first.handle]);
  }
  await assert.rejects(client.check("fifty", "checked", { ...options, cost: 2 }), { code: "idempotency_key_reused" });
});

test("the middleware answers as the tower layer does", async (context) => {
  const limit = expressMiddleware({
    client,
    policy: (request) => request.query.policy,
    key: (request) => request.query.user,
    cost: (request) => Number(request.query.cost ?? 1),
  });
  const app = express().set("env", "test").use(limit);
  const url = await serve(context, app.get("/", (_, response) => response.json(response.locals.quorate?.used)));
  const user = "secret".repeat(300);
  const get = (query) => fetch(`${url}/?${query}`);

  const granted = await get(`policy=two&user=${user}&cost=2`);
  assert.deepEqual([await granted.json(), granted.headers.get("x-ratelimit-remaining")], [2, "0"]);
  const denied = await get(`policy=two&user=${user}`);
  const wait = Number(denied.headers.get("retry-after"));
  assert.deepEqual([denied.status, denied.headers.get("content-type")], [429, "application/problem+json"]);
  assert.deepEqual(await denied.json(), {
    status: 429,
    title: "Too Many Requests",
    detail: `the limit two is used up; try again in ${wait} s`,
    policies: ["two"],
    retry_after_seconds: wait,
  });
  for (const [query, status] of [["", 200], ["policy=two", 400], ["policy=two&user=c&cost=3", 429], ["policy=x&user=c", 500]]) {
    assert.equal((await get(query)).status, status, query);
  }
});

test("the store counts past any limit, in windows that start at the first use", async () => {
  const store = new QuorateStore({ client });
  store.init({ windowMs: 90_000 });
  assert.equal(await store.get("d"), undefined);
  const start = Date.now();
  const first = await store.increment("d");
  assert.equal(first.totalHits, 1);
  assert.ok(first.resetTime >= start + 90_000 && first.resetTime <= Date.now() + 90_000);
  await client.adjust("counters", "rl:d", 5000);
  assert.equal((await store.increment("d")).totalHits, 5002);
  await store.decrement("d");
  assert.equal((await store.get("d")).totalHits, 5001);
  await store.resetKey("d");
  assert.equal(await store.get("d"), undefined);
});

test("two Express processes share a limit, also while a leader is killed", async (context) => {
  const start = async () => {
    const app = spawn(process.execPath, [path.join(__dirname, "app.js"), cluster.url], { stdio: ["ignore", "pipe", 2] });
    context.after(() => app.kill());
    return Number((await once(app.stdout, "data"))[0]);
  };
  const ports = await Promise.all([start(), start()]);
  /** Sends 200 requests, 20 at a time. Returns the number of grants. */
  const burst = async (route, afterTenGrants) => {
    let grants = 0;
    const worker = async (_, number) => {
      for (let sent = 0; sent < 10; sent++) {
        const { status } = await fetch(`http://127.0.0.1:${ports[number % 2]}${route}`, { method: "HEAD" });
        if (status === 200 && ++grants === 10) afterTenGrants?.();
      }
    };
    await Promise.all(Array.from({ length: 20 }, worker));
    return grants;
  };
  assert.deepEqual([await burst("/store/e"), await burst("/middleware/e")], [50, 50]);

  let kill;
  const killed = new Promise((resolve) => (kill = () => resolve(cluster.killLeaderOf("{f}"))));
  const grants = await Promise.all([burst("/store/{f}", kill), killed.then(() => burst("/middleware/{f}"))]);
  assert.ok(grants[0] >= 10 && grants.every((count) => count <= 50), `${grants}`);
});
