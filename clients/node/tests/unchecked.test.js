// The limiters before and after authentication, in real frameworks and without a cluster.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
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
const session = require("express-session");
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

    assert.deepEqual([(await send(`${url}/open`)).status, warnings], [429, []]);
    assert.equal((await send(`${url}/open`, { headers: RIGHT })).status, 429);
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

/** Returns all orders of `items`. */
const orders = (items) => (items.length < 2 ? [items] : items.flatMap((item, at) => orders(items.toSpliced(at, 1)).map((rest) => [item, ...rest])));
const sessions = () => session({ secret: "s", resave: false, saveUninitialized: true });
const HUGE = BIG.repeat(10);

test("no order of compression, sessions and two limiters hangs, or lets a refusal carry a cookie", { timeout: 60_000 }, async (context) => {
  captureWarnings(context);
  const [first, second] = [stub(), stub()];
  const limiters = [expressMiddleware(outer(first)), expressMiddleware({ ...outer(second), policy: "other" })];
  const bodies = { "/text": BIG, "/short": "abc", "/long": HUGE, "/unchecked.test.js": readFileSync(require.resolve("./unchecked.test.js"), "utf8") };
  for (const stack of orders([compression(), sessions(), ...limiters])) {
    const app = express()
      .use(stack, express.static(__dirname))
      .get("/text", (_, response) => response.send(BIG))
      .get("/short", (_, response) => Readable.from(["a", "b", "c"]).pipe(response.type("text")))
      .get("/long", (_, response) => Readable.from(Array(10).fill(BIG)).pipe(response.type("text")));
    const url = await serve(context, app);
    for (const [route, body] of Object.entries(bodies)) {
      [first.outcome, second.outcome] = ["allow", "allow"];
      const served = await fetch(url + route, { headers: { "accept-encoding": "gzip" } });
      assert.deepEqual([served.headers.get("content-encoding"), served.headers.has("set-cookie")], ["gzip", true]);
      assert.ok((await served.text()) === body, route);
      for (const outcomes of [["allow", "deny"], ["deny", "allow"]]) {
        [first.outcome, second.outcome] = outcomes;
        const refusal = await fetch(url + route);
        assert.deepEqual([refusal.status, refusal.headers.get("set-cookie"), (await refusal.json()).status], [429, null, 429]);
      }
    }
  }
});

test("an event that was flushed while the response was held arrives", { timeout: 60_000 }, async (context) => {
  const app = express().use(compression(), expressMiddleware(outer(stub())), (_, response) => {
    response.type("text/event-stream").write("data: 1\n\n");
    response.flush();
  });
  const reader = (await fetch(await serve(context, app))).body.getReader();
  assert.equal(await new Response((await reader.read()).value).text(), "data: 1\n\n");
  await reader.cancel();
});

test("neither a session nor a header of authentication shows that a token is right", async (context) => {
  const client = stub("deny");
  const authenticate = (request, response, next) => {
    if (request.headers.authorization !== "right") throw new Error("malformed token");
    request.user = request.session.user = "ann";
    response.set("x-user", "ann");
    next();
  };
  for (const stack of orders([compression(), sessions(), expressMiddleware(outer(client))])) {
    const url = await serve(context, express().set("env", "test").use(stack, authenticate, expressMiddleware(inner(client))));
    const right = await send(url, { headers: RIGHT });
    assert.deepEqual([right.status, await send(url, { headers: WRONG })], [429, right]);
  }
});

test("a denial of the user alone keeps the cookie that authentication has renewed", async (context) => {
  const limits = [{ policy: "user", allowed: false }, { policy: "address", allowed: true }];
  const client = { checkAll: async () => ({ allowed: false, limits, headers: {}, problem: { status: 429 } }) };
  const authenticate = (request, response, next) => response.cookie("id", (request.user = "ann")) && next();
  const { status, headers } = await fetch(await behindOuter(context, client, authenticate, expressMiddleware(inner(client))));
  assert.deepEqual([status, headers.get("set-cookie")], [429, "id=ann; Path=/"]);
});

test("a response that may follow work is charged but kept, and a plain preflight is free", async (context) => {
  const warnings = captureWarnings(context);
  const client = stub("deny");
  const url = await behindOuter(context, client, (request, response) => {
    if (request.url === "/throws") throw new Error("failed");
    response.sendStatus(Number(request.url.slice(1)));
  });
  const visit = async (method, route, headers) => [(await send(url + route, { method, headers })).status, client.checks.splice(0).length];
  const preflight = { origin: "https://app.example.com", "access-control-request-method": "GET" };
  assert.deepEqual(await visit("POST", "/201"), [201, 1]);
  assert.deepEqual(await visit("GET", "/throws"), [429, 1]);
  assert.match(warnings.join(), /a POST request that its limit refuses was served without a check/);
  assert.deepEqual(await visit("POST", "/302"), [302, 1]);
  assert.deepEqual(await visit("POST", "/400"), [429, 1]);
  assert.deepEqual(await visit("POST", "/503"), [429, 1]);
  assert.deepEqual(await visit("GET", "/302"), [429, 1]);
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

test("only a check of the same policy, or a refusal, switches the limiter off for 401 and 403", async (context) => {
  const cases = [
    [{ policy: "global" }, 401, ["global", "address"]],
    [{ policy: "global" }, 403, ["global", "address"]],
    [{ policy: "global" }, 404, ["global"]],
    [{ policy: "global" }, 200, ["global"], /served without a check of "address"/],
    [{ policy: "global" }, 401, ["global"], undefined, () => "address"],
    [{ policy: "address" }, 401, ["address"]],
    [{ policy: "address", skip: () => true }, 401, ["address"]],
    [{ policy: "address", skip: () => true }, 200, []],
    [{ policy: () => undefined }, 403, ["address"]],
    [{ policy: "address", ifUnchecked: true }, 401, ["address"]],
  ];
  for (const [options, status, checks, warning = /^$/, policy = "address"] of cases) {
    for (const isFirst of [true, false]) {
      const [client, warnings] = [stub(), captureWarnings(context)];
      const stack = [expressMiddleware({ client, ...options }), expressMiddleware({ ...outer(client), policy })];
      const url = await serve(context, express().use(isFirst ? stack : stack.toReversed(), (_, response) => response.sendStatus(status)));
      assert.deepEqual([(await send(url)).status, client.checks], [status, checks]);
      assert.match(warnings.join(), warning);
    }
  }
});

test("a request that was answered during authentication is charged once, and its handler does not run", async (context) => {
  const [client, handler] = [stub(), context.mock.fn()];
  const timeOut = (request, response, next) => {
    response.sendStatus(503);
    request.user = "ann";
    next();
  };
  const url = await behindOuter(context, client, timeOut, expressMiddleware(inner(client)), handler);
  assert.deepEqual([(await send(url)).status, client.checks, handler.mock.callCount()], [503, ["address"], 0]);
});

test("a response that Node would refuse reaches the error handler", async (context) => {
  const client = stub();
  const faults = [(response) => response.writeHead(302, { location: "\n" }), (response) => response.writeHead(7), (response) => response.end(404)];
  for (const fault of faults) {
    const url = await behindOuter(context, client, (_, response) => fault(response));
    assert.deepEqual([(await send(url)).status, client.checks.splice(0)], [500, ["address"]]);
  }
});

test("the limiter warns if it stands after authentication", async (context) => {
  const [client, warnings] = [stub(), captureWarnings(context)];
  const authenticate = (request, _, next) => (request.auth = "ann") && next();
  const url = await serve(context, express().use(authenticate, expressMiddleware(outer(client))));
  await send(url, { headers: { cookie: "id=ann" } });
  assert.deepEqual(warnings, []);
  await send(url, { headers: RIGHT });
  assert.match(warnings.join(), /put it before your authentication/);
});

test("a browser's cookie for static files raises no warning, and one for a route does", async (context) => {
  const warnings = captureWarnings(context);
  const app = Fastify().addHook("onRequest", fastifyHook(outer(stub()))).get("/*", async () => "file").get("/me", async () => "ann");
  assert.deepEqual([(await app.inject({ url: "/a.css", headers: { cookie: "id=ann" } })).body, warnings], ["file", []]);
  await app.inject({ url: "/me", headers: { cookie: "id=ann" } });
  assert.match(warnings.join(), /GET \/me was served without a check/);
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
