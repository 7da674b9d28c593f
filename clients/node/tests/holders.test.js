// What is served and billed if two instances of a service get the same request ID, against real nodes.
"use strict";

const assert = require("node:assert/strict");
const { text } = require("node:stream/consumers");
const { after, before, test } = require("node:test");
const { setTimeout } = require("node:timers/promises");
const express = require("express");
const { Client, expressMiddleware, requestLimiter } = require("..");
const { KnownPolicies } = require("../lib/known-policies.js");
const { serve, startCluster, until } = require("./cluster.js");

const POLICIES = `policy = [
    { name = "monthly", algorithm = "sliding_log", limit = 1000, window = "24h" },
    { name = "burst", algorithm = "sliding_log", limit = 1, window = "1s" },
    { name = "pace", algorithm = "leaky_bucket", queue = 50, rate = "1/h" },
    { name = "jobs", algorithm = "concurrency", limit = 1, ttl = "1h" },
]`;
const BROKEN = { code: "internal", detail: "the answer was lost", may_have_charged: true };

/** @type {Awaited<ReturnType<typeof startCluster>>} */
let cluster;
/** @type {Client} */
let other;
/** Two tags on different shards. */
const tags = ["{0}"];

before(async () => {
  cluster = await startCluster(POLICIES, 30);
  other = new Client({ url: cluster.url, timeoutMs: 20_000 });
  cluster.quorate("cluster", "reshard", "--shards", "2", "--yes");
  const shardOf = (key) => cluster.quorate("check", "monthly", key, "--cost", "0").receipt.shard;
  const home = shardOf(tags[0]);
  for (let number = 1; tags.length < 2; number++) if (shardOf(`{${number}}`) !== home) tags.push(`{${number}}`);
});
after(() => cluster.stop());

const billed = async (key, policy = "monthly") => (await other.peek(policy, key, { cost: 0 })).used;
const ids = (length) => Array.from({ length }, (_, id) => `order-${id}`);

/** Returns an instance's middleware, as a function of the request ID. */
function instance(client, limits) {
  const rules = limits.map(([policy, key]) => ({ policy, key: () => key }));
  return requestLimiter({ client, limits: rules, requestId: (id) => ({ id, bodyDigest: "" }) });
}

/**
 * Returns a client behind a proxy. `routes` can replace the answer of a route, given a function that forwards the request.
 * The client's `answered` lists the routes of the requests that the cluster has answered.
 */
async function proxied(context, routes, droppedHeaders = []) {
  const answered = [];
  const url = await serve(context, async (request, response) => {
    const route = request.url.replace("/v1/", "");
    const body = await text(request);
    const headers = Object.entries(request.headers).filter(([name]) => name.startsWith("quorate-") && !droppedHeaders.includes(name));
    const forward = async () => {
      const answer = await fetch(cluster.url + request.url, { method: "POST", headers, body });
      const json = await answer.json();
      answered.push(route);
      return { status: answer.status, headers: Object.fromEntries(answer.headers), json };
    };
    const answer = await (routes[route]?.(forward) ?? forward());
    delete answer.headers?.["content-length"];
    response.writeHead(answer.status, answer.headers).end(JSON.stringify(answer.json));
  });
  return Object.assign(new Client({ url, timeoutMs: 20_000, batch: false }), { answered });
}

const count = (client, route) => client.answered.filter((one) => one === route).length;
const loseAnswer = (forward) => forward().then(() => ({ status: 500, json: BROKEN }));

/** @returns {Promise<void> & { open: () => void }} */
function gate() {
  let open;
  return Object.assign(new Promise((resolve) => (open = resolve)), { open });
}

test("an order that fails at one instance is billed only if another serves it", async (context) => {
  for (const keys of [["near"], tags.map((tag) => `${tag}far`)]) {
    const limits = keys.map((key) => ["monthly", key]);
    const bills = () => Promise.all(keys.map((key) => billed(key)));
    const giveUps = gate();
    const client = await proxied(context, { check: loseAnswer, "give-up": (forward) => giveUps.then(forward) });
    const [first, second] = [instance(client, limits), instance(other, limits)];
    const serveAll = async (orders) => (await Promise.all(orders.map((id) => second(id)))).filter((one) => one.allowed).length;

    await Promise.all(ids(10).map((id) => assert.rejects(first(id), { code: "internal" })));
    assert.equal(await serveAll(ids(4)), 4);
    giveUps.open();
    await until(() => count(client, "give-up") === 10);
    assert.deepEqual(await bills(), keys.map(() => 4));
    assert.equal(await serveAll(ids(10)), 10);
    assert.deepEqual(await bills(), keys.map(() => 10));
  }
});

test("a check that arrives after its give-up is not billed, and its repeat is", async (context) => {
  const stop = new AbortController();
  let deliver;
  const hold = (forward) => {
    deliver = forward;
    stop.abort();
    return new Promise(() => {});
  };
  const client = await proxied(context, { check: hold });
  const options = { requestId: "order", refundIfLate: true };
  await assert.rejects(client.check("monthly", "overtaken", { ...options, signal: stop.signal }), { name: "AbortError" });
  await until(() => count(client, "give-up") === 1);
  await deliver();
  assert.equal(await billed("overtaken"), 0);
  const { allowed, replayed } = await other.check("monthly", "overtaken", options);
  assert.deepEqual([allowed, replayed, await billed("overtaken")], [true, undefined, 1]);
});

test("an order stays billed until every handler that got it has refunded it", async () => {
  const clients = [new Client({ url: cluster.url, timeoutMs: 20_000 }), other];
  for (const [key, order] of [["replay first", [1, 0]], ["original first", [0, 1]]]) {
    const decisions = [];
    for (const client of clients) decisions.push((await instance(client, [["monthly", key]])("order")).decision);
    const refund = async (index) => [await clients[index].refund(decisions[index]), await billed(key)];
    assert.deepEqual([await refund(order[0]), await refund(order[0]), await refund(order[1])], [[0, 1], [0, 1], [1, 0]]);
    const { decision } = await instance(other, [["monthly", key]])("order");
    assert.deepEqual([decision.allowed, decision.replayed, await billed(key)], [true, undefined, 1]);
  }
});

test("a handler's refund goes on after it has timed out", async (context) => {
  const outage = gate();
  let tries = 0;
  const client = await proxied(context, { "give-up": (forward) => (tries++ ? outage.then(forward) : new Promise(() => {})) });
  const { decision } = await instance(client, [["monthly", "outage"]])("order");
  await assert.rejects(client.refund(decision, { timeoutMs: 200 }), { isUnavailable: true });
  await until(() => tries > 1);
  assert.equal(await billed("outage"), 1);
  outage.open();
  await until(async () => (await billed("outage")) === 0);
});

test("a customer who obeys Retry-After is served, although the denial was stored", async (context) => {
  // The ID must cover a limit that recovers within the test.
  context.mock.method(KnownPolicies.prototype, "mayBeQuota", () => true);
  const limits = [["monthly", `${tags[0]}patient`], ["burst", `${tags[1]}patient`]];
  const [first, second] = [instance(new Client({ url: cluster.url, timeoutMs: 20_000, proxyRetries: true }), limits), instance(other, limits)];
  let served = 0;
  let answer;
  while ((answer = await first(`visit-${served}`)).allowed) served++;
  assert.equal(answer.status, 429);
  await setTimeout(answer.headers["retry-after"] * 1000 + 50);
  assert.equal((await second(`visit-${served}`)).allowed, true);
  assert.equal((await first(`visit-${served}`)).decision.replayed, true);
  assert.equal(await billed(limits[0][1]), served + 1);
});

test("a job that has missed its turn is not billed, and its repeat does not pass for free", async (context) => {
  const client = await proxied(context, {}, ["quorate-max-delay-ms"]);
  const limits = [{ policy: "pace", key: "{job}", fixed: true }, { policy: "monthly", key: "{job}", cost: 100 }];
  const run = async (one, requestId, retry) => {
    const { allowed } = await one.reserveAll(limits, { requestId, retry, waitMs: 0, waitWithId: true });
    return [allowed, await billed("{job}")];
  };
  assert.deepEqual(await run(client, "punctual"), [true, 100]);
  assert.deepEqual(await run(client, "late"), [false, 100]);
  assert.deepEqual(await run(other, "late", true), [false, 100]);
  await other.reset("pace", "{job}");
  assert.deepEqual(await run(client, "late", true), [true, 200]);
  assert.deepEqual(await run(other, "late", true), [true, 200]);
});

test("a reservation or a permit that is canceled after its grant is given back", async (context) => {
  for (const [method, policy, route, undoRoute] of [
    ["reserve", "monthly", "reserve", "refund"],
    ["takePermit", "jobs", "permits/take", "permits/release"],
  ]) {
    const stop = new AbortController();
    const client = await proxied(context, { [route]: (forward) => forward().finally(() => stop.abort()) });
    await assert.rejects(client[method](policy, "canceled", { signal: stop.signal }), { name: "AbortError" });
    await until(() => count(client, undoRoute) === 1);
    assert.deepEqual([count(client, route), await billed("canceled", policy)], [2, 0]);
  }
});

test("a denied reservation takes no slot", async (context) => {
  for (const [key, hasIds] of [["unnamed", false], ["named", true]]) {
    // No charge arrives before all have been sent, so every peek finds the first slot free.
    const allSent = gate();
    let sent = 0;
    const reserve = (forward) => {
      if (++sent === 6) allSent.open();
      return allSent.then(forward);
    };
    const clients = [await proxied(context, { reserve }), await proxied(context, { reserve })];
    const calls = ids(6).map((requestId, index) => {
      return clients[index % 2].reserveAll([{ policy: "pace", key, fixed: true }, { policy: "monthly", key }], {
        waitMs: 0,
        ...(hasIds && { requestId, waitWithId: true }),
      });
    });
    const results = await Promise.all(calls);
    assert.deepEqual(results.map((one) => one.allowed || one.reason).sort(), [...Array(5).fill("limit"), true]);
    assert.deepEqual([await billed(key, "pace"), await billed(key)], [1, 1]);
  }
});

test("a request that other middleware has answered meanwhile is not billed", async (context) => {
  const client = await proxied(context, {});
  const timeOut = (_, response, next) => {
    response.status(503).end();
    next();
  };
  const bill = expressMiddleware({ client, policy: "monthly", key: () => "timed out", requestId: () => "order" });
  const handler = context.mock.fn();
  const url = await serve(context, express().set("env", "test").use(timeOut, bill, handler));
  assert.equal((await fetch(url)).status, 503);
  await until(() => count(client, "give-up") === 1);
  assert.deepEqual([handler.mock.callCount(), await billed("timed out")], [0, 0]);
});

test("behind a proxy that forwards no give-ups, a handler refunds only a grant that is no replay", async (context) => {
  const routes = { "give-up": () => ({ status: 404, json: "no such route" }) };
  const client = await proxied(context, routes, ["quorate-attempt", "quorate-supersede"]);
  const admit = async () => (await instance(client, [["monthly", "filtered"]])("order")).decision;
  const [original, replay] = [await admit(), await admit()];
  assert.deepEqual([await client.refund(replay), await billed("filtered")], [0, 1]);
  assert.deepEqual([await client.refund(original), await billed("filtered")], [1, 0]);
  assert.deepEqual([(await admit()).replayed, await billed("filtered")], [undefined, 1]);
});
