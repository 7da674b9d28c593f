// The limiters before and after authentication, in real frameworks and without a cluster.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const http = require("node:http");
const { Readable } = require("node:stream");
const { text } = require("node:stream/consumers");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const nest = require("@nestjs/common");
const { NestFactory } = require("@nestjs/core");
const { FastifyAdapter } = require("@nestjs/platform-fastify");
const compression = require("compression");
const express = require("express");
const Fastify = require("fastify");
const { QuorateError, expressMiddleware, fastifyHook, nestGuard, requestLimiter } = require("..");
const { serve } = require("./cluster.js");
const { captureWarnings } = require("./warnings.js");

const CORS = { "access-control-allow-origin": "*" };
const RIGHT = { authorization: "right" };
const WRONG = { authorization: "wrong" };

/** Returns a client that answers after a pause, as its `outcome` says, and records the policies of each check. */
function stub(outcome = "allow") {
  const checkAll = async (limits) => {
    client.checks.push(limits.map((one) => one.policy).join());
    await sleep(2);
    if (client.outcome instanceof Error) throw client.outcome;
    const allowed = client.outcome === "allow";
    return { allowed, headers: { "x-ratelimit-limit": "9" }, problem: { status: 429, retry_after_seconds: 7 } };
  };
  const client = { outcome, checks: [], checkAll, check: (policy) => checkAll([{ policy }]) };
  return client;
}

const outer = (client) => ({ client, policy: "address", ifUnchecked: true, skip: (request) => request.url === "/health" });
const inner = (client) => ({ client, limits: [{ policy: "user", key: (request) => request.user }, { policy: "address" }] });

/** Returns the status, the body, and the headers as they were sent, without the date. */
async function send(url, options = {}) {
  const [response] = await once(http.request(url, options).end(), "response");
  const lines = response.rawHeaders.flatMap((name, index, all) => (index % 2 || name === "Date" ? [] : [`${name}: ${all[index + 1]}`]));
  return { status: response.statusCode, message: response.statusMessage, lines, body: await text(response) };
}

/** Each application has /me behind authentication and the inner limiter, and /health and /open behind neither. */
const withExpress = (framework) => (context, client, served) => {
  const authenticate = (request, response, next) => {
    if (request.headers.authorization !== "right") return response.status(401).set("www-authenticate", "Bearer").send("no");
    request.user = "ann";
    return next();
  };
  const app = framework()
    .use((_, response, next) => response.set(CORS) && next(), expressMiddleware(outer(client)))
    .get("/me", authenticate, expressMiddleware(inner(client)), (_, response) => response.json(served()))
    .get(["/health", "/open"], (_, response) => response.json("ok"));
  return serve(context, app);
};

function withFastify(context, client, served) {
  // It does not return the reply, so only `reply.sent` keeps the handler from running.
  const onRequest = async (request, reply) => {
    if (request.headers.authorization === "right") request.user = "ann";
    else reply.code(401).header("www-authenticate", "Bearer").send("no");
  };
  const app = Fastify({ forceCloseConnections: true })
    .addHook("onRequest", async (_, reply) => void reply.headers(CORS))
    .addHook("onRequest", fastifyHook(outer(client)))
    .get("/me", { onRequest, preHandler: fastifyHook(inner(client)) }, async () => served())
    .get("/health", async () => "ok")
    .get("/open", async () => "ok");
  context.after(() => app.close());
  return app.listen({ host: "127.0.0.1", port: 0 });
}

const withNest = (isFastify) => async (context, client, served) => {
  const authGuard = {
    canActivate(call) {
      const request = call.switchToHttp().getRequest();
      if (request.headers.authorization !== "right") throw new nest.UnauthorizedException();
      request.user = "ann";
      return true;
    },
  };
  class Api {
    me() {
      return served();
    }
    open() {
      return "ok";
    }
  }
  const decorate = (name, decorator) => decorator(Api.prototype, name, Object.getOwnPropertyDescriptor(Api.prototype, name));
  decorate("me", nest.applyDecorators(nest.Get("me"), nest.UseGuards(authGuard, nestGuard(inner(client)))));
  decorate("open", nest.Get(["health", "open"]));
  nest.Controller()(Api);
  class Root {}
  nest.Module({ controllers: [Api] })(Root);
  const app = await NestFactory.create(Root, ...(isFastify ? [new FastifyAdapter()] : []), { logger: false, forceCloseConnections: true });
  app.enableCors();
  if (isFastify) app.getHttpAdapter().getInstance().addHook("onRequest", fastifyHook(outer(client)));
  else app.use(expressMiddleware(outer(client)));
  context.after(() => app.close());
  return (await app.listen(0, "127.0.0.1")) && app.getUrl();
};

const APPLICATIONS = [
  ["Express 4", withExpress(require("express4"))],
  ["Express 5", withExpress(express)],
  ["Fastify", withFastify],
  ["NestJS on Express", withNest(false)],
  ["NestJS on Fastify", withNest(true)],
];

for (const [name, start] of APPLICATIONS) {
  test(`${name}: a request makes one check, and a refusal does not show whether its token is right`, async (context) => {
    const warnings = captureWarnings(context);
    const [client, served] = [stub(), context.mock.fn(() => "ann")];
    const url = await start(context, client, served);
    const visit = async (route, headers) => [(await send(url + route, { headers })).status, ...client.checks.splice(0)];
    assert.deepEqual(await visit("/me", RIGHT), [200, "user,address"]);
    assert.deepEqual(await visit("/me", WRONG), [401, "address"]);
    assert.deepEqual(await visit("/missing"), [404, "address"]);
    assert.deepEqual(await visit("/health"), [200]);

    client.outcome = "deny";
    const [right, wrong] = [await send(`${url}/me`, { headers: RIGHT }), await send(`${url}/me`, { headers: WRONG })];
    assert.deepEqual(wrong, right);
    assert.deepEqual([right.status, right.body], [429, '{"status":429,"retry_after_seconds":7}']);
    const lines = right.lines.map((line) => line.toLowerCase());
    for (const line of ["access-control-allow-origin: *", "retry-after: 7", "content-type: application/problem+json"]) {
      assert.ok(lines.includes(line), line);
    }
    assert.deepEqual([served.mock.callCount(), warnings], [1, []]);

    assert.equal((await send(`${url}/open`)).status, 429);
    assert.match(warnings.join("\n"), /^quorate: the route GET \S*\/open was served without a check[^\n]*$/);
  });
}

/** Serves `handler` behind the outer limiter. */
const behindOuter = (context, client, ...handler) => serve(context, express().set("env", "test").use(expressMiddleware(outer(client)), handler));

const BIG = "x".repeat(200_000);
const ANSWERS = {
  end: (response) => Object.assign(response, { statusCode: 401 }).end(BIG),
  writeHead: (response) => response.writeHead(401, "No", { location: "/login", "set-cookie": ["a=1", "b=2"] }).end(BIG),
  "writeHead with a list": (response) => response.writeHead(401, ["set-cookie", "a=1", "Set-Cookie", "b=2"]).end(BIG),
  flushHeaders(response) {
    response.status(401).flushHeaders();
    setTimeout(() => response.end(BIG), 20);
  },
  pipe: (response) => Readable.from(BIG.match(/.{1000}/g)).pipe(response.status(401)),
  "write with callbacks": (response) => response.status(401).write("x", () => response.end(BIG.slice(1))),
};

for (const [way, answer] of Object.entries(ANSWERS)) {
  test(`a response by ${way} arrives unchanged, or is replaced whole`, async (context) => {
    const client = stub();
    const handler = (_, response) => void answer(response);
    const plain = await send(await serve(context, express().use(handler)));
    const url = await behindOuter(context, client, handler);
    const held = await send(url);
    const comparable = ({ lines, ...rest }) => ({ ...rest, lines: lines.map((line) => line.toLowerCase()).sort() });
    const cookies = way.includes("list") ? ["set-cookie: a=1", "set-cookie: b=2"] : [];
    const lines = [...new Set([...comparable(plain).lines, ...cookies, "x-ratelimit-limit: 9"])];
    assert.deepEqual(comparable(held), comparable({ ...plain, lines }));

    client.outcome = "deny";
    const refusal = await send(url);
    assert.deepEqual([refusal.status, refusal.message, JSON.parse(refusal.body).status], [429, "Too Many Requests", 429]);
    assert.doesNotMatch(refusal.lines.join(), /cookie|location|chunked/i);
  });
}

test("compression works on either side of the limiter", async (context) => {
  const client = stub();
  const limit = expressMiddleware(outer(client));
  for (const stack of [[compression(), limit], [limit, compression()]]) {
    const url = await serve(context, express().use(stack, (_, response) => response.status(401).send(BIG)));
    client.outcome = "allow";
    const held = await fetch(url);
    assert.deepEqual([held.headers.get("content-encoding"), await held.text()], ["gzip", BIG]);
    client.outcome = "deny";
    assert.equal((await (await fetch(url)).json()).status, 429);
  }
});

test("a response that may follow work is charged but kept, and a plain preflight is free", async (context) => {
  const client = stub("deny");
  const url = await behindOuter(context, client, (request, response) => {
    if (request.url === "/throws") throw new Error("failed");
    response.sendStatus(Number(request.url.slice(1)));
  });
  const visit = async (method, route, headers) => [(await send(url + route, { method, headers })).status, client.checks.splice(0).length];
  const preflight = { origin: "https://app.example.com", "access-control-request-method": "GET" };
  assert.deepEqual(await visit("POST", "/201"), [201, 1]);
  assert.deepEqual(await visit("GET", "/throws"), [500, 1]);
  assert.deepEqual(await visit("POST", "/302"), [429, 1]);
  assert.deepEqual(await visit("HEAD", "/200"), [429, 1]);
  assert.deepEqual(await visit("OPTIONS", "/204", preflight), [204, 0]);
  assert.deepEqual(await visit("OPTIONS", "/401", preflight), [429, 1]);
  assert.deepEqual(await visit("OPTIONS", "/204", { ...preflight, ...WRONG }), [204, 1]);
});

test("an outage replaces a refusal by 503, and another error by 500", async (context) => {
  const warnings = captureWarnings(context);
  const client = stub(new QuorateError("unavailable", "no leader"));
  const url = await behindOuter(context, client, (_, response) => response.sendStatus(401));
  assert.equal((await send(url)).status, 503);
  client.outcome = new QuorateError("unknown_policy", "no such policy");
  assert.equal((await send(url)).status, 500);
  assert.match(warnings.join(), /no such policy/);
});

test("a held response looks sent, and a later answer does not change it", async (context) => {
  let seen;
  const url = await behindOuter(context, stub(), (_, response) => {
    response.status(401).send("no");
    assert.throws(() => response.status(200).json("secret"), { code: "ERR_HTTP_HEADERS_SENT" });
    seen = [response.headersSent, response.writableEnded];
  });
  const { status, body } = await send(url);
  assert.deepEqual([status, body, seen], [401, "no", [true, true]]);
});

test("a request that the inner limiter has skipped is not checked", async (context) => {
  const client = stub("deny");
  const url = await behindOuter(context, client, expressMiddleware({ client, policy: "p", skip: () => true }), (_, response) => response.end());
  assert.deepEqual([(await send(url)).status, client.checks], [200, []]);
});

test("Fastify's handler gets the decision, and a hijacked reply is checked", async () => {
  const client = stub();
  const app = Fastify()
    .addHook("onRequest", fastifyHook(outer(client)))
    .get("/", { preHandler: fastifyHook({ client, policy: "p" }) }, async (request) => request.quorate.allowed)
    .get("/raw", (_, reply) => void reply.hijack().raw.writeHead(401).end("no"));
  assert.equal((await app.inject("/")).body, "true");
  client.outcome = "deny";
  const { statusCode, body } = await app.inject("/raw");
  assert.deepEqual([statusCode, JSON.parse(body).status], [429, 429]);
});

test("the guard says that it does not limit a call that is no HTTP request", async (context) => {
  const warnings = captureWarnings(context);
  assert.equal(await nestGuard(inner(stub())).canActivate({ getType: () => "rpc" }), true);
  assert.match(warnings.join(), /rpc was served without a check/);
});

test("ifUnchecked is refused where it cannot work", () => {
  const options = outer(stub());
  for (const factory of [requestLimiter, nestGuard]) assert.throws(() => factory(options), /unknown option "ifUnchecked"/);
  assert.throws(() => expressMiddleware({ ...options, ifUnchecked: "yes" }), /must be a boolean/);
  assert.throws(() => fastifyHook({ ...options, requestId: () => "r" }), /excludes requestId/);
});
