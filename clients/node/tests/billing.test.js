// What middleware does for billed limits, against real nodes. `endings.test.js` has each ending in each framework.
"use strict";

const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
const { after, before, test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const express = require("express");
const { Client, expressMiddleware, requestLimiter } = require("..");
const { ABANDON } = require("../lib/client.js");
const { serve, startCluster, until } = require("./cluster.js");

const POLICIES = `policy = [
  { name = "paid", algorithm = "fixed_window", limit = 1000, calendar = "month", record_usage = true },
  { name = "first-use", algorithm = "fixed_window", limit = 1000, calendar = "month", record_usage = true },
  { name = "last", algorithm = "fixed_window", limit = 1, calendar = "month", record_usage = true },
  { name = "rate", algorithm = "sliding_log", limit = 100, window = "1h" },
  { name = "single", algorithm = "sliding_log", limit = 1, window = "1h" },
  { name = "daily", algorithm = "sliding_log", limit = 100, window = "24h" },
  { name = "one", algorithm = "concurrency", limit = 1, ttl = "1h" },
]`;

let cluster;
before(async () => (cluster = await startCluster(POLICIES, 60)));
after(() => cluster.stop());

/** A client with a key of its own, whose refunds are slow. */
class Customer extends Client {
  key = randomUUID();
  #undone = [];

  constructor() {
    super({ url: cluster.url, timeoutMs: 20_000 });
  }

  [ABANDON](grant) {
    this.#undone.push(sleep(30).then(() => super[ABANDON](grant)));
    return this.#undone.at(-1);
  }

  options(policies, others) {
    return { client: this, limits: policies.map((policy) => ({ policy })), key: () => this.key, requestId: (request) => request.headers.order, ...others };
  }

  limiter(...args) {
    return expressMiddleware(this.options(...args));
  }

  usedNow(...policies) {
    return Promise.all(policies.map(async (policy) => (await this.peek(policy, this.key, { cost: 0 })).used));
  }

  async used(...policies) {
    await Promise.all(this.#undone);
    return this.usedNow(...policies);
  }
}

/** Answers with the status in the path, and the decision. */
const answer = (request, response) => response.status(Number(request.params.status)).json(response.locals.quorate);
const start = (context, ...stack) => serve(context, express().set("env", "test").get("/:status", stack, answer));

async function status(url, options) {
  const response = await fetch(url, { redirect: "manual", ...options });
  await response.text();
  return response.status;
}

test("a policy's very first request is refunded, and refundOn only adds statuses", async (context) => {
  const customer = new Customer();
  const url = await start(context, customer.limiter(["first-use", "rate"], { refundOn: [404] }));
  for (const code of [503, 404, 409]) assert.equal(await status(`${url}/${code}`), code);
  assert.deepEqual(await customer.used("first-use", "rate"), [1, 3]);
});

test("refundOn refunds no other limits of a request that skips the billed one", async (context) => {
  const isPaid = (request) => request.headers.paid !== undefined;
  for (const billed of [{ policy: "paid", skip: (request) => !isPaid(request) }, { policy: (request) => (isPaid(request) ? "paid" : undefined) }]) {
    const customer = new Customer();
    const url = await start(context, customer.limiter([], { limits: [{ policy: "rate" }, { policy: "daily" }, billed], refundOn: [422] }));
    // A policy in a fixed list need only be known to the client.
    if (billed.skip) await customer.check("paid", "another key");
    else await status(`${url}/422`, { headers: { paid: "yes" } });
    for (const headers of [{}, { order: "a" }]) assert.equal(await status(`${url}/422`, { headers }), 422);
    assert.deepEqual(await customer.used("rate", "daily", "paid"), billed.skip ? [2, 2, 0] : [3, 3, 0]);
  }
});

test("a replay counts against the rate, and the handler sees one decision", async (context) => {
  const customer = new Customer();
  const url = await start(context, customer.limiter(["paid", "rate"]));
  const order = async () => (await fetch(`${url}/200`, { headers: { order: "a" } })).json();
  const [first, replay] = [await order(), await order()];
  assert.deepEqual([first.replayed, replay.replayed, replay.requestId], [undefined, true, first.requestId]);
  assert.deepEqual([replay.limits.map((one) => one.policy), replay.remaining, replay.headers["x-ratelimit-remaining"]], [["paid", "rate"], 98, "98"]);
  assert.deepEqual(await customer.used("paid", "rate"), [1, 2]);
});

test("without a billed limit, an ID covers only the quotas, and a refund gives back only those", async (context) => {
  const customer = new Customer();
  const url = await start(context, customer.limiter(["daily", "rate"], { refundOn: [404] }));
  for (const [code, order] of [[200, "a"], [200, "a"], [200, "a"], [404, "b"]]) assert.equal(await status(`${url}/${code}`, { headers: { order } }), code);
  assert.deepEqual(await customer.used("daily", "rate"), [1, 4]);
  assert.equal(await status(`${url}/404`), 404);
  assert.deepEqual(await customer.used("daily", "rate"), [1, 4]);
});

test("under a rate alone, each repeat is charged, and refundOn refunds the whole check", async (context) => {
  const customer = new Customer();
  const url = await start(context, customer.limiter(["single", "rate"], { refundOn: [404] }));
  const headers = { order: "a" };
  assert.deepEqual([await status(`${url}/404`, { headers }), await customer.used("single", "rate")], [404, [0, 0]]);
  assert.match((await (await fetch(`${url}/200`, { headers })).json()).requestId, /^order:/);
  assert.equal(await status(`${url}/200`, { headers }), 429);
});

test("a refusal by either part, or by a later limiter, has left the bill and its own limits uncharged", async (context) => {
  for (const [stack, policy] of [[[["last", "rate"]], "rate"], [[["paid", "single"]], "paid"], [[["paid"], ["single"]], "paid"]]) {
    const customer = new Customer();
    const url = await start(context, ...stack.map((policies) => customer.limiter(policies)));
    assert.deepEqual([await status(`${url}/200`), await status(`${url}/200`), await customer.usedNow(policy)], [200, 429, [1]]);
  }
});

test("an immediate retry finds the unit of a failed request", async (context) => {
  const url = await start(context, new Customer().limiter(["last"]));
  assert.deepEqual([await status(`${url}/500`), await status(`${url}/500`), await status(`${url}/200`)], [500, 500, 200]);
});

test("a handler can keep its charge", async (context) => {
  const customer = new Customer();
  const keep = (_, response, next) => next(customer.keepCharge(response.locals.quorate));
  const url = await start(context, customer.limiter(["paid", "rate"]), keep);
  assert.deepEqual([await status(`${url}/500`), await status(`${url}/500`, { headers: { order: "a" } }), await customer.used("paid")], [500, 500, [2]]);
  assert.throws(() => customer.keepCharge(undefined), /needs the decision/);
});

test("OPTIONS and redirects are free only if no handler has run", async (context) => {
  const customer = new Customer();
  const app = express()
    .use(customer.limiter(["paid"]), express.static(__dirname))
    .get("/moved", (_, response) => response.redirect("/"))
    .options("/own", (_, response) => response.end())
    .use("/mounted", (_, response) => response.json("work"));
  const url = await serve(context, app);
  let expected = 0;
  for (const [method, route, code, bill] of [
    ["OPTIONS", "/moved", 200, 0],
    ["GET", "/types", 301, 0],
    ["GET", "/moved", 302, 1],
    ["OPTIONS", "/own", 200, 1],
    ["OPTIONS", "/mounted", 200, 1],
  ]) {
    assert.deepEqual([await status(url + route, { method }), await customer.used("paid")], [code, [(expected += bill)]], `${method} ${route}`);
  }
});

test("closing the client refunds the billed part of unfinished requests", async (context) => {
  const customer = new Customer();
  let running = 0;
  const url = await start(context, customer.limiter(["paid", "rate"]), (request, _, next) => (request.params.status === "hang" ? running++ : next()));
  assert.equal(await status(`${url}/200`), 200);
  for (const headers of [{}, { order: "a" }]) fetch(`${url}/hang`, { headers }).catch(() => {});
  await until(() => running === 2);
  assert.deepEqual(await customer.usedNow("paid"), [3]);
  await customer.close();
  assert.deepEqual(await customer.usedNow("paid", "rate"), [1, 3]);
});

test("a fetch handler is billed by its ending, and holds its permit until its body ends", async () => {
  const customer = new Customer();
  const limit = requestLimiter(customer.options(["paid", "one"]));
  const failing = (...chunks) => new ReadableStream({ pull: (stream) => (chunks.length > 0 ? stream.enqueue(new Uint8Array(chunks.shift())) : assert.fail()) });
  let expected = 0;
  for (const [handler, bill] of [
    [() => new Response("ok"), 1],
    [() => Response.redirect("http://localhost/next"), 1],
    [() => new Response("no", { status: 503 }), 0],
    [() => assert.fail("the work has failed"), 0],
    [() => new Response(failing()), 0],
    [() => new Response(failing([1])), 1],
  ]) {
    await limit(new Request("http://localhost/"), handler).then((response) => response.text()).catch(() => {});
    assert.deepEqual(await customer.used("paid"), [(expected += bill)], `${handler}`);
  }
  const request = new Request("http://localhost/");
  const open = await limit(request, () => new Response(new ReadableStream()));
  assert.deepEqual([open.headers.get("x-ratelimit-remaining"), (await limit(request, assert.fail)).status], ["0", 429]);
  await open.body.cancel();
  assert.equal((await limit(request, () => new Response())).status, 200);
});
