// The guard before authentication, in real frameworks and against real nodes.
"use strict";

const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
const { after, before, test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const nest = require("@nestjs/common");
const { NestFactory } = require("@nestjs/core");
const { FastifyAdapter } = require("@nestjs/platform-fastify");
const express = require("express");
const Fastify = require("fastify");
const { Client, QuorateError, expressMiddleware, fastifyHook, nestGuard, requestLimiter } = require("..");
const { slotOf } = require("../lib/guard-slots.js");
const { serve, startCluster, until } = require("./cluster.js");
const { captureWarnings } = require("./warnings.js");

const [LIMIT, MARGIN] = [40, 8];
const POLICIES = `policy = [
  { name = "address", algorithm = "sliding_log", limit = ${LIMIT}, window = "1h" },
  { name = "user", algorithm = "sliding_log", limit = 2, window = "1h" },
  { name = "blocking", algorithm = "sliding_log", limit = ${LIMIT}, window = "1h", block_for = "24h" },
  { name = "wide", algorithm = "sliding_log", limit = 1000, window = "1h" },
  { name = "one", algorithm = "concurrency", limit = 1, ttl = "1h" },
  { name = "paid", algorithm = "fixed_window", limit = 1000, calendar = "month", record_usage = true },
]`;
const PREFLIGHT = { origin: "https://app.example.com", "access-control-request-method": "GET" };
const [RIGHT, WRONG] = [{ authorization: "right" }, { authorization: "wrong" }];

let cluster;
before(async () => (cluster = await startCluster(POLICIES, 50)));
after(() => cluster.stop());

/** One address with one user. `checks` has the policies of each check, and `guesses` counts the runs of authentication. */
class Site {
  key = randomUUID();
  checks = [];
  guesses = 0;
  client = new Client({ url: cluster.url, timeoutMs: 20_000, onDecision: ({ call, policies }) => ["check", "reserve"].includes(call) && this.checks.push(policies.join()) });
  outer = { client: this.client, policy: "address", key: () => this.key, ifUnchecked: true, skip: (request) => request.url.endsWith("/health") };
  inner = { client: this.client, policy: "user", key: () => this.key };

  /** It takes a while, so that concurrent requests overlap. */
  async accepts(token) {
    this.guesses++;
    await sleep(20);
    return token === "right";
  }

  async used(policy = "address") {
    return (await this.client.peek(policy, this.key, { cost: 0 })).used;
  }
}

async function status(url, headers, method) {
  const response = await fetch(url, { headers, method });
  await response.text();
  return response.status;
}

/** Returns how often each status answers `count` concurrent requests. */
async function burst(count, ...args) {
  const statuses = {};
  for (const one of await Promise.all(Array.from({ length: count }, () => status(...args)))) statuses[one] = (statuses[one] ?? 0) + 1;
  return statuses;
}

/** Each application has /me behind authentication and the inner limiter, and /health and /open behind neither. */
const withExpress = (framework) => (context, site) => {
  const authenticate = async (request, response, next) => ((await site.accepts(request.headers.authorization)) ? next() : response.sendStatus(401));
  const app = framework()
    .use(expressMiddleware(site.outer))
    .get("/me", authenticate, expressMiddleware(site.inner), (_, response) => response.json("ann"))
    .get(["/health", "/open"], (_, response) => response.json("ok"));
  return serve(context, app);
};

function withFastify(context, site) {
  const onRequest = async (request, reply) => (await site.accepts(request.headers.authorization)) || reply.code(401).send();
  const app = Fastify({ forceCloseConnections: true })
    .addHook("onRequest", fastifyHook(site.outer))
    .get("/me", { onRequest, preHandler: fastifyHook(site.inner) }, async () => "ann")
    .get("/health", async () => "ok")
    .get("/open", async () => "ok");
  context.after(() => app.close());
  return app.listen({ host: "127.0.0.1", port: 0 });
}

const withNest = (isFastify) => async (context, site) => {
  const authGuard = {
    async canActivate(call) {
      if (await site.accepts(call.switchToHttp().getRequest().headers.authorization)) return true;
      throw new nest.UnauthorizedException();
    },
  };
  class Api {
    me() {}
    open() {}
  }
  const decorate = (name, decorator) => decorator(Api.prototype, name, Object.getOwnPropertyDescriptor(Api.prototype, name));
  decorate("me", nest.applyDecorators(nest.Get("me"), nest.UseGuards(authGuard, nestGuard(site.inner))));
  decorate("open", nest.Get(["health", "open"]));
  nest.Controller()(Api);
  class Root {}
  nest.Module({ controllers: [Api] })(Root);
  const app = await NestFactory.create(Root, ...(isFastify ? [new FastifyAdapter()] : []), { logger: false, forceCloseConnections: true });
  if (isFastify) app.getHttpAdapter().getInstance().addHook("onRequest", fastifyHook(site.outer));
  else app.use(expressMiddleware(site.outer));
  context.after(() => app.close());
  return (await app.listen(0, "127.0.0.1")) && app.getUrl();
};

function withFetch(context, site) {
  const [guard, limit] = [site.outer, site.inner].map(requestLimiter);
  async function route(request) {
    if (!request.url.endsWith("/me")) return new Response("ok", { status: /health|open/.test(request.url) ? 200 : 404 });
    return (await site.accepts(request.headers.get("authorization"))) ? limit(request, () => new Response("ann")) : new Response(null, { status: 401 });
  }
  return serve(context, async ({ url, headers }, response) => {
    const request = new Request(`http://localhost${url}`, { headers });
    const answer = await guard(request, () => route(request));
    response.writeHead(answer.status).end(await answer.text());
  });
}

for (const [name, start] of [
  ["Express 4", withExpress(require("express4"))],
  ["Express 5", withExpress(express)],
  ["Fastify", withFastify],
  ["NestJS on Express", withNest(false)],
  ["NestJS on Fastify", withNest(true)],
  ["a fetch handler", withFetch],
]) {
  test(`${name}: each request makes one check, and only the guard's skip exempts it`, async (context) => {
    const [site, warnings] = [new Site(), captureWarnings(context)];
    const url = await start(context, site);
    const expected = [];
    for (const [route, headers, answer, ...checks] of [
      ["/health", {}, 200],
      ["/me", RIGHT, 200, "user,address"],
      ["/me", WRONG, 401, "address"],
      ["/missing", {}, 404, "address"],
      ["/open", {}, 200, "address"],
    ]) {
      assert.equal(await status(url + route, headers), answer);
      expected.push(...checks);
      await until(() => site.checks.length >= expected.length);
    }
    assert.deepEqual([site.checks, await site.used(), warnings], [expected, 4, []]);
  });

  for (const [flood, route, answer] of [["wrong tokens", "/me", 401], ["requests for a route without a limiter", "/open", 200]]) {
    test(`${name}: 200 concurrent ${flood} get at most the limit and the margin, and each is charged`, async (context) => {
      const site = new Site();
      const url = await start(context, site);
      const { [answer]: served, ...others } = await burst(200, url + route, WRONG);
      assert.ok(served >= LIMIT && served <= LIMIT + MARGIN, `${served}`);
      assert.deepEqual(others, { 429: 200 - served });
      await until(async () => (await site.used()) === served);
      const { guesses } = site;
      assert.deepEqual([await status(`${url}/me`, RIGHT), await status(`${url}/me`, WRONG), site.guesses], [429, 429, guesses]);
    });
  }

  test(`${name}: a user's denied burst leaves the address's units untouched`, async (context) => {
    const site = new Site();
    const url = await start(context, site);
    assert.deepEqual([await burst(2, `${url}/me`, RIGHT), await burst(100, `${url}/me`, RIGHT)], [{ 200: 2 }, { 429: 100 }]);
    await until(async () => (await site.used()) === 2);
    assert.equal(await status(`${url}/open`), 200);
  });
}

/** Serves `later` behind the guard. With `isFull`, other requests have the whole margin, so that these are prepaid. */
function guarded(context, site, isFull, ...later) {
  const slot = slotOf(site.client, [{ policy: site.outer.policy, key: site.key }]);
  while (isFull && slot.tryDefer());
  site.checks.length = 0;
  return serve(context, express().set("env", "test").use(expressMiddleware(site.outer)).use(later));
}
const end = (_, response) => response.end();

for (const [kind, isFull] of [["deferred", false], ["prepaid", true]]) {
  test(`a ${kind} ticket is charged once if the later limiter names its limit too`, async (context) => {
    for (const cost of [1, 3]) {
      const site = new Site();
      const url = await guarded(context, site, isFull, expressMiddleware({ ...site.inner, policy: "address", cost }), end);
      assert.deepEqual([await status(url), await site.used()], [200, cost]);
    }
  });

  test(`a ${kind} ticket is not exempted by a later limiter that checks nothing`, async (context) => {
    for (const [options, answer] of [[{ skip: () => true }, 200], [{ policy: () => undefined }, 200], [{ key: () => undefined }, 400]]) {
      const site = new Site();
      assert.equal(await status(await guarded(context, site, isFull, expressMiddleware({ ...site.inner, ...options }), end)), answer);
      await until(async () => (await site.used()) === 1);
    }
  });

  test(`a ${kind} ticket stays charged after a refund by status, and for a repeat`, async (context) => {
    const site = new Site();
    const limit = expressMiddleware({ ...site.inner, refundOn: [404], requestId: (request) => request.headers.order });
    const url = await guarded(context, site, isFull, limit, (request, response) => response.sendStatus(Number(request.url.slice(1))));
    const statuses = [await status(`${url}/404`), await status(`${url}/200`, { order: "a" }), await status(`${url}/200`, { order: "a" })];
    assert.deepEqual([statuses, await site.used(), await site.used("user")], [[404, 200, 200], 3, 2]);
  });

  test(`a ${kind} ticket is free once the second of two later limiters has denied, and the first stays charged`, async (context) => {
    const site = new Site();
    const url = await guarded(context, site, isFull, expressMiddleware({ ...site.inner, policy: "wide" }), expressMiddleware(site.inner), end);
    assert.deepEqual([await status(url), await status(url), await status(url), await burst(10, url)], [200, 200, 429, { 429: 10 }]);
    assert.deepEqual([await site.used(), await site.used("wide")], [isFull ? 2 : 3, 13]);
  });

  test(`a ${kind} ticket is free only for a preflight that CORS has answered`, async (context) => {
    for (const [route, headers, cost] of [["/cors", PREFLIGHT, 0], ["/plain", PREFLIGHT, 1], ["/cors", { ...PREFLIGHT, ...WRONG }, 1], ["/cors", {}, 1]]) {
      const site = new Site();
      const cors = (request, response) => response.writeHead(204, request.url === "/cors" ? { "Access-Control-Allow-Origin": "*" } : {}).end();
      const url = await guarded(context, site, isFull, cors);
      assert.deepEqual([await status(url + route, headers, "OPTIONS"), await status(url)], [204, 204]);
      await until(async () => site.checks.length === (isFull ? 2 : cost + 1) && (await site.used()) === cost + 1);
    }
  });
}

test("near the limit, a denied user's requests charge nothing first, and a colleague is served", async (context) => {
  const site = new Site();
  await site.client.checkAll([{ policy: "user", key: site.key, cost: 2 }, { policy: "address", key: site.key, cost: LIMIT - 3 }]);
  const url = await guarded(context, site, false, express.Router().get("/me", expressMiddleware(site.inner)).use(end));
  assert.equal(await status(url), 200);
  await until(() => site.checks.length === 1);
  assert.deepEqual(await burst(30, `${url}/me`), { 429: 30 });
  assert.equal(site.checks.filter((policies) => policies === "address").length, 1);
  assert.equal(await status(url), 200);
  await until(async () => (await site.used()) === LIMIT - 1);
});

test("a limiter that another follows stays uncharged if the address is denied", async (context) => {
  const site = new Site();
  const url = await guarded(context, site, false, expressMiddleware({ ...site.inner, policy: "wide" }), expressMiddleware(site.inner), end);
  assert.equal(await status(url), 200);
  await site.client.check("address", site.key, { cost: LIMIT - 1 });
  assert.deepEqual([await status(url), await site.used("wide"), await site.used("user")], [429, 1, 1]);
});

test("after a denial by the second limiter, the address's tickets stay deferred past the first for a minute", async (context) => {
  const site = new Site();
  const named = expressMiddleware({ ...site.inner, policy: "address" });
  const routes = express.Router().use("/named", named).use(expressMiddleware({ ...site.inner, policy: "wide" })).use("/me", expressMiddleware(site.inner));
  const url = await guarded(context, site, false, routes, end);
  async function assertChecks(route, answer, ...checks) {
    site.checks.length = 0;
    assert.equal(await status(url + route), answer);
    await until(() => site.checks.length >= checks.length);
    assert.deepEqual(site.checks, checks);
  }
  await site.client.check("user", site.key, { cost: 2 });
  await assertChecks("/me", 429, "wide,address", "user");
  for (let count = 0; count <= MARGIN; count++) await assertChecks("/me", 429, "wide", "user");
  await assertChecks("/open", 200, "wide", "address");
  await assertChecks("/named", 200, "address", "wide");
  assert.equal(await site.used(), 3);

  const now = performance.now.bind(performance);
  context.mock.method(performance, "now", () => now() + 60_000);
  await assertChecks("/open", 200, "wide,address");
});

test("a deferred ticket is free, and leaves its slot, if a limiter that it has not joined denies", async (context) => {
  const site = new Site();
  const url = await guarded(context, site, false, expressMiddleware(site.inner), expressMiddleware({ ...site.inner, policy: "wide" }), end);
  assert.equal(await status(url), 200);
  const slot = slotOf(site.client, [{ policy: "address", key: site.key }]);
  slot.markDenied();
  await site.client.check("user", site.key);
  site.checks.length = 0;
  for (let count = 0; count <= MARGIN; count++) assert.equal(await status(url), 429);
  assert.deepEqual([new Set(site.checks), await site.used(), slot.tryDefer()], [new Set(["user"]), 1, true]);
});

test("a first burst that the second limiter denies is not charged, except for its first request", async (context) => {
  const site = new Site();
  const waiting = [];
  const together = (request, _, next) => (request.url === "/" ? next() : waiting.push(next) === MARGIN && waiting.forEach((resume) => resume()));
  const url = await guarded(context, site, false, together, expressMiddleware({ ...site.inner, policy: "wide" }), expressMiddleware(site.inner), end);
  assert.deepEqual([await status(url), await status(url), await burst(MARGIN, `${url}/burst`)], [200, 200, { 429: MARGIN }]);
  assert.ok((await site.used()) <= 3);
  assert.equal(site.checks.filter((policies) => policies === "address").length, 0);
});

for (const isWarm of [false, true]) {
  test(`requests that wait between two limiters count as a burst, ${isWarm ? "after another route without the second" : "in a new process"}`, async (context) => {
    const site = new Site();
    const waiting = [];
    const wait = (request, response, next) => (request.url === "/" ? response.end() : waiting.push(next));
    const url = await guarded(context, site, false, expressMiddleware({ ...site.inner, policy: "wide" }), wait, expressMiddleware(site.inner), end);
    if (isWarm) assert.equal(await status(url), 200);
    await site.client.check("user", site.key, { cost: 2 });
    const answers = [];
    for (let count = 1; count <= 5; count++) {
      answers.push(status(`${url}/slow`));
      await until(() => waiting.length === count);
    }
    waiting.forEach((resume) => resume());
    assert.deepEqual([await Promise.all(answers), await site.used()], [Array(5).fill(429), isWarm ? 2 : 1]);
  });
}

test("closing the client waits for a late charge", async (context) => {
  const site = new Site();
  const url = await guarded(context, site, false, end);
  const check = site.client.check.bind(site.client);
  site.client.check = (...args) => sleep(300).then(() => check(...args));
  assert.equal(await status(url), 200);
  await site.client.close();
  assert.deepEqual(site.checks, ["address"]);
});

test("a stream is charged when it starts, and a hang-up when it happens", async (context) => {
  const site = new Site();
  let arrived = 0;
  const url = await guarded(context, site, false, (request, response) => ++arrived && request.url === "/stream" && response.write("first"));
  const reader = (await fetch(`${url}/stream`)).body.getReader();
  await until(async () => (await site.used()) === 1);
  await reader.cancel();
  const leave = new AbortController();
  const left = assert.rejects(fetch(url, { signal: leave.signal }));
  await until(() => arrived === 2);
  leave.abort();
  await left;
  await until(async () => (await site.used()) === 2);
});

test("a request that was answered during authentication is charged once, and its handler does not run", async (context) => {
  const [site, handler] = [new Site(), context.mock.fn()];
  const url = await guarded(context, site, false, (_, response, next) => response.sendStatus(503) && next(), expressMiddleware(site.inner), handler);
  assert.equal(await status(url), 503);
  await until(async () => site.checks.length > 0 && (await site.used()) === 1);
  assert.deepEqual([site.checks, handler.mock.callCount()], [["address"], 0]);
});

test("a guard that is mounted twice charges once, and another client's limiter leaves it its ticket", async (context) => {
  const [site, other] = [new Site(), new Site()];
  assert.equal(await status(await guarded(context, site, false, expressMiddleware(site.outer), expressMiddleware(other.inner), end)), 200);
  await until(() => site.checks.length > 0);
  assert.deepEqual([await site.used(), site.checks, other.checks], [1, ["address"], ["user"]]);
});

test("a guard takes a permit first, and a failure does not refund its billed policy", async (context) => {
  const site = new Site();
  site.outer.policy = "one";
  const url = await guarded(context, site, false, async (_, response) => response.json(await site.used("one")));
  assert.equal(await (await fetch(url)).json(), 1);

  site.outer.policy = "paid";
  const named = expressMiddleware({ ...site.inner, policy: "paid" });
  assert.equal(await status(await guarded(context, site, false, named, (_, response) => response.sendStatus(500))), 500);
  await site.client.close();
  assert.equal(await site.used("paid"), 1);
});

test("under block_for, only the address's own excess starts a block", async (context) => {
  const site = new Site();
  site.outer.policy = "blocking";
  await site.client.checkAll([{ policy: "user", key: site.key, cost: 2 }, { policy: "blocking", key: site.key, cost: LIMIT - 3 }]);
  const url = await withExpress(express)(context, site);
  assert.equal(await status(`${url}/open`), 200);
  assert.deepEqual(await burst(30, `${url}/me`, RIGHT), { 429: 30 });
  assert.deepEqual([await status(`${url}/open`), await status(`${url}/open`)], [200, 200]);
  const excess = await fetch(`${url}/open`);
  assert.deepEqual([excess.status, excess.headers.get("retry-after") > 23 * 3600], [429, true]);
});

test("under block_for, 200 concurrent wrong tokens get at most the limit and the margin", async (context) => {
  const site = new Site();
  site.outer.policy = "blocking";
  const { 401: served, ...others } = await burst(200, `${await withExpress(express)(context, site)}/me`, WRONG);
  assert.ok(served >= LIMIT - MARGIN && served <= LIMIT + MARGIN, `${served}`);
  assert.deepEqual(others, { 429: 200 - served });
});

test("after a late charge has failed, requests are checked first", async (context) => {
  for (const [code, answer] of [["unavailable", 503], ["unknown_policy", 500]]) {
    const client = { check: () => Promise.reject(new QuorateError(code, "failed")) };
    const url = await serve(context, express().set("env", "test").use(expressMiddleware({ client, policy: "p", trustedProxies: [], ifUnchecked: true }), end));
    assert.deepEqual([await status(url), await status(url)], [200, answer]);
  }
});

test("nestGuard fails a call that is no HTTP request", async () => {
  await assert.rejects(nestGuard(new Site().inner).canActivate({ getType: () => "graphql" }), /cannot check a call of the type graphql/);
});

test("ifUnchecked is refused where it cannot work", async () => {
  const { outer } = new Site();
  assert.throws(() => nestGuard(outer), /unknown option "ifUnchecked"/);
  assert.throws(() => expressMiddleware({ ...outer, ifUnchecked: "yes" }), /must be a boolean/);
  assert.throws(() => fastifyHook({ ...outer, requestId: () => "r" }), /excludes requestId/);
  await assert.rejects(requestLimiter(outer)(new Request("http://localhost/")), /need a second argument/);
});
