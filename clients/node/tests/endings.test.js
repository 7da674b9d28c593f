// What is billed for each way in which a request can end, in real frameworks and against real nodes.
"use strict";

const assert = require("node:assert/strict");
const { createHash, randomUUID } = require("node:crypto");
const { EventEmitter, once } = require("node:events");
const http = require("node:http");
const http2 = require("node:http2");
const net = require("node:net");
const { Readable, pipeline } = require("node:stream");
const { text } = require("node:stream/consumers");
const { after, before, test } = require("node:test");
const { setImmediate: nextTurn } = require("node:timers/promises");
const websocket = require("@fastify/websocket");
const nest = require("@nestjs/common");
const { NestFactory } = require("@nestjs/core");
const { FastifyAdapter } = require("@nestjs/platform-fastify");
const compression = require("compression");
const timeout = require("connect-timeout");
const express = require("express");
const Fastify = require("fastify");
const { Client, expressMiddleware, fastifyHook, nestGuard, requestLimiter } = require("..");
const { ABANDON } = require("../lib/client.js");
const { serve, startCluster, until } = require("./cluster.js");
const { captureWarnings } = require("./warnings.js");

const POLICIES = `policy = [
    { name = "monthly", algorithm = "sliding_log", limit = 1000, window = "24h" },
    { name = "paid", algorithm = "fixed_window", limit = 1000, calendar = "month", record_usage = true },
    { name = "single", algorithm = "sliding_log", limit = 1, window = "1h" },
    { name = "pace", algorithm = "leaky_bucket", queue = 50, rate = "1/h" },
]`;
const refundOn = (status) => status >= 500;

let cluster;
before(async () => (cluster = await startCluster(POLICIES, 40)));
after(() => cluster.stop());

/** A client with a key of its own. It can delay the answers of checks, and knows when the middleware's refunds have ended. */
class Customer extends Client {
  key = randomUUID();
  undone = [];
  /** Emits "check" with a function that lets the check return, if there is a listener. */
  events = new EventEmitter();

  constructor() {
    super({ url: cluster.url, timeoutMs: 20_000 });
  }

  async checkAll(...args) {
    const decision = await super.checkAll(...args);
    await new Promise((proceed) => this.events.emit("check", proceed) || proceed());
    return decision;
  }

  [ABANDON](grant) {
    this.undone.push(super[ABANDON](grant));
    return this.undone.at(-1);
  }

  options(others) {
    const cost = (request) => Number(request.headers.cost ?? 1);
    // The limiter runs before any parser.
    const requestId = (request) => ({ id: request.headers.order, bodyDigest: "" });
    return { client: this, policy: "monthly", key: () => this.key, cost, requestId, ...others };
  }

  async billed(policy = "monthly") {
    await nextTurn();
    await Promise.all(this.undone);
    return (await this.peek(policy, this.key, { cost: 0 })).used;
  }
}

// Each of these serves `handler` behind a limiter for each item of `stack`. The handler gets Node's response, and the decision.
const withExpress = (framework, earlier = [], later = []) => (context, stack, handler) => {
  const route = async (_, response, next) => {
    try {
      await handler(response, response.locals.quorate);
    } catch (error) {
      next(error);
    }
  };
  return serve(context, framework().set("env", "test").use(...earlier, ...stack.map(expressMiddleware), ...later, route));
};

async function listen(context, app) {
  context.after(() => app.close());
  return app.listen({ host: "127.0.0.1", port: 0 });
}

const withFastify = (settings, hook = fastifyHook) => (context, stack, handler) => {
  const app = Fastify({ forceCloseConnections: true, ...settings });
  for (const options of stack) app.addHook("onRequest", hook(options));
  app.removeAllContentTypeParsers();
  app.addContentTypeParser("*", (_request, _body, done) => done(null));
  app.all("/", async (request, reply) => {
    await handler(reply.raw, request.quorate);
    reply.hijack();
  });
  return listen(context, app);
};

function ownHook(options) {
  const limit = requestLimiter(options);
  return async (request, reply) => {
    const admission = await limit(request, reply);
    request.quorate = admission.decision;
    if (!admission.allowed) await reply.code(admission.status).send(admission.body).hijack();
  };
}

const withNest = (isFastify) => async (context, stack, handler) => {
  class Api {
    async run(request, response) {
      await handler(response.raw ?? response, request.quorate ?? response.locals.quorate);
    }
  }
  nest.Req()(Api.prototype, "run", 0);
  nest.Res()(Api.prototype, "run", 1);
  const method = Object.getOwnPropertyDescriptor(Api.prototype, "run");
  for (const decorate of [nest.All(), nest.UseGuards(...stack.map(nestGuard))]) decorate(Api.prototype, "run", method);
  nest.Controller()(Api);
  class Root {}
  nest.Module({ controllers: [Api] })(Root);
  const adapter = isFastify ? [new FastifyAdapter({ forceCloseConnections: true })] : [];
  const app = await NestFactory.create(Root, ...adapter, { logger: false, forceCloseConnections: true });
  context.after(() => app.close());
  return (await app.listen(0, "127.0.0.1")) && app.getUrl();
};

/** Sends a request. Its `status` is 0 if no whole response arrives. */
function overHttp1(url, headers = {}, body) {
  const request = http.request(url, { method: body ? "POST" : "GET", headers: { "accept-encoding": "gzip", "content-type": "text/plain", ...headers } });
  const answer = once(request.end(body), "response").then(async ([response]) => (await text(response), response.statusCode));
  return { status: answer.catch(() => 0), leave: () => request.destroy() };
}

function overHttp2(url, headers = {}, body) {
  const session = http2.connect(url).on("error", () => {});
  const stream = session.request({ ":method": "POST", "content-type": "text/plain", ...headers }).on("error", () => {});
  let status = 0;
  stream.on("response", (head) => (status = head[":status"])).resume().end(body);
  const closed = new Promise((resolve) => stream.on("close", resolve)).then(() => session.close());
  return { status: closed.then(() => (stream.rstCode ? 0 : status)), leave: () => stream.close(http2.constants.NGHTTP2_CANCEL) };
}

const gzip = () => compression({ threshold: 0, filter: () => true });
const SERVERS = [
  ["Express 4", withExpress(require("express4"))],
  ["Express 5", withExpress(express)],
  ["Express behind compression", withExpress(express, [gzip()])],
  ["Express before compression", withExpress(express, [], [gzip()])],
  ["Fastify", withFastify()],
  ["Fastify on HTTP/2", withFastify({ http2: true }), overHttp2],
  ["requestLimiter", withFastify({}, ownHook)],
  ["NestJS on Express", withNest(false)],
  ["NestJS on Fastify", withNest(true)],
];

const answer = (status) => (response) => void response.writeHead(status).end("body");
const fail = () => assert.fail("the work has failed");
const closing = (response) => new Promise((resolve) => response.once("close", resolve));

/** Returns a stream that fails at once, or with `isLate` once `response` has its first chunk. */
function brokenStream(response, isLate) {
  async function* chunks() {
    if (isLate) {
      yield "first";
      response.flush?.();
      await until(() => response.socket.bytesWritten > 0);
      await nextTurn();
    }
    fail();
  }
  return Readable.from(chunks());
}
const pipeBroken = (isLate) => (response) => void pipeline(brokenStream(response, isLate), response, () => {});

/** The handler of each ending, and its bill under `refundOn`. */
const ENDINGS = {
  "a success": [answer(200), 1],
  "a 404": [answer(404), 1],
  "a 503": [answer(503), 0],
  "an exception": [fail, 0],
  "a rejection": [() => nextTurn().then(fail), 0],
  "a destroyed response": [(response) => void response.destroy(new Error("failed")), 0],
  "a stream that fails at once": [pipeBroken(false), 0],
  "a stream that fails after its headers": [(response) => pipeBroken(false)(response.writeHead(200)), 0],
  "a stream that fails after a chunk": [pipeBroken(true), 1],
  "a failure after the response": [(response) => void response.end("body", () => response.destroy(new Error("failed"))), 1],
};

for (const [name, start, send = overHttp1] of SERVERS) {
  /** Starts an application whose handler is `app.handler`. */
  async function application(context, ...stack) {
    const customer = new Customer();
    const app = { customer, calls: 0, handler: answer(200), responses: [] };
    const skip = (request) => void app.responses.push(request.res ?? request.raw.res ?? request.raw.stream ?? request.raw.socket);
    const url = await start(context, stack.map((one) => customer.options({ skip, ...one })), (response, decision) => {
      app.calls++;
      app.closed = closing(response);
      return app.handler(response, decision);
    });
    app.send = (headers, body) => send(url, headers, body);
    app.run = async (handler, headers) => {
      app.handler = handler;
      const status = await app.send(headers).status;
      await app.closed;
      return status;
    };
    return app;
  }

  test(`${name}: refundOn bills each ending by its status, with and without an ID`, async (context) => {
    const warnings = captureWarnings(context);
    const app = await application(context, { refundOn });
    let expected = 0;
    for (const [ending, [handler, bill]] of Object.entries(ENDINGS)) {
      for (const headers of [{}, { order: ending }]) {
        await app.run(handler, headers);
        assert.equal(await app.customer.billed(), (expected += bill), `${ending} with ${JSON.stringify(headers)}`);
      }
    }
    assert.deepEqual(warnings, []);
  });

  test(`${name}: by default, a failure refunds a billed limit, and counts against the rate`, async (context) => {
    const app = await application(context, { policy: undefined, limits: [{ policy: "paid" }, { policy: "monthly" }] });
    let [expected, sent] = [0, 0];
    for (const [ending, [handler, bill]] of Object.entries(ENDINGS)) {
      for (const headers of [{}, { order: ending }]) {
        await app.run(handler, headers);
        const used = [await app.customer.billed("paid"), await app.customer.billed()];
        assert.deepEqual(used, [(expected += bill), ++sent], `${ending} with ${JSON.stringify(headers)}`);
      }
    }
  });

  test(`${name}: without refundOn, a failure stays charged to a limit that is not billed`, async (context) => {
    const app = await application(context, {});
    assert.deepEqual([await app.run(fail), await app.run(fail, { order: "a" }), await app.customer.billed()], [500, 500, 2]);
  });

  test(`${name}: the handler's own refund beside refundOn refunds nothing more`, async (context) => {
    const app = await application(context, { refundOn: [500] });
    const refunding = (response, decision) => app.customer.refund(decision).then(() => answer(500)(response));
    await app.run(answer(200));
    for (const headers of [{}, { order: "a" }]) assert.deepEqual([await app.run(refunding, headers), await app.customer.billed()], [500, 1]);
  });

  test(`${name}: a customer who leaves before the handler is not billed`, async (context) => {
    for (const [stack, headers] of [[[{}], { order: "a" }], [[{ refundOn }], {}], [[{ refundOn }, {}], { order: "a" }]]) {
      for (const body of [undefined, "unread"]) {
        const app = await application(context, ...stack);
        const request = app.send(headers, body);
        for (let passed = 1; passed < stack.length; passed++) (await once(app.customer.events, "check"))[0]();
        const [proceed] = await once(app.customer.events, "check");
        request.leave();
        await closing(app.responses[0]);
        proceed();
        assert.deepEqual([await app.customer.billed(), app.calls], [0, 0]);
      }
    }
  });

  test(`${name}: a customer who leaves during a leaky bucket's delay is not billed`, async (context) => {
    const app = await application(context, { policy: "pace" });
    await app.run(answer(200), { order: "first" });
    const request = app.send({ order: "second" });
    (await once(app.customer.events, "check"))[0]();
    await nextTurn();
    request.leave();
    await until(() => app.customer.undone.length > 0);
    assert.deepEqual([await app.customer.billed("pace"), app.calls], [1, 1]);
  });

  test(`${name}: a hang-up during the handler is billed, whatever the handler makes of it`, async (context) => {
    const app = await application(context, { refundOn });
    let expected = 0;
    for (const reaction of [answer(500), fail, pipeBroken(false), () => {}]) {
      for (const [body, isRead] of [[], ["unread"], ["read", true]]) {
        // The connection is reused.
        await app.run(answer(200));
        await new Promise((resolve) => {
          app.handler = async (response) => {
            if (isRead) await text(response.req);
            request.leave();
            await app.closed;
            resolve();
            reaction(response);
          };
          const request = app.send({ order: randomUUID() }, body);
        });
        assert.equal(await app.customer.billed(), (expected += 2));
      }
    }
  });

  test(`${name}: a repeat that fails gives up only its own hold`, async (context) => {
    for (const [firstStatus, repeat, bill] of [[500, answer(409), 0], [500, fail, 0], [500, pipeBroken(false), 0], [200, fail, 1], [500, answer(200), 1]]) {
      const app = await application(context, {});
      const running = new Promise((resolve) => (app.handler = (...args) => resolve(args)));
      const first = app.send({ order: "a" });
      const [response, decision] = await running;
      await app.run(repeat, { order: "a" });
      // This application refunds only a decision that is no replay.
      if (firstStatus === 500) await app.customer.refund(decision);
      answer(firstStatus)(response);
      assert.deepEqual([await first.status, await app.customer.billed()], [firstStatus, bill]);
    }
  });

  test(`${name}: a repeat that finds nothing is billed if refundOn says so`, async (context) => {
    for (const [status, bill] of [[404, 1], [409, 0]]) {
      const app = await application(context, { refundOn });
      const running = new Promise((resolve) => (app.handler = resolve));
      const first = app.send({ order: "a" });
      const response = await running;
      await app.run(answer(status), { order: "a" });
      answer(500)(response);
      assert.deepEqual([await first.status, await app.customer.billed()], [500, bill]);
    }
  });

  test(`${name}: an ID that comes again with another cost gets 422`, async (context) => {
    const app = await application(context, { refundOn });
    for (const status of [200, 500]) {
      await app.run(answer(status), { order: status, cost: 9 });
      assert.equal(await app.send({ order: status, cost: 2 }).status, 422);
    }
    assert.deepEqual([await app.customer.billed(), app.calls], [9, 2]);
  });

  test(`${name}: each of two limiters refunds, also after the second one's denial`, async (context) => {
    const twice = await application(context, { refundOn }, { refundOn });
    for (const headers of [{}, { order: "a" }]) assert.deepEqual([await twice.run(fail, headers), await twice.customer.billed()], [500, 0]);
    assert.deepEqual([await twice.run(answer(200), { order: "a" }), await twice.customer.billed()], [200, 1]);

    const byHand = await application(context, {}, {});
    await byHand.run((response, decision) => byHand.customer.refund(decision).then(() => answer(500)(response)), { order: "a" });
    assert.equal(await byHand.customer.billed(), 0);

    const denying = await application(context, { refundOn: [429] }, { policy: "single" });
    assert.deepEqual([await denying.run(answer(200)), await denying.send().status, await denying.customer.billed()], [200, 429, 1]);
  });
}

test("a timeout is refunded if it answers during the handler, and keeps a handler that has not started from running", async (context) => {
  let expire;
  const expiring = (request, _, next) => {
    expire = () => request.emit("timeout");
    next();
  };
  const start = withExpress(express, [timeout("1h"), expiring]);
  const customer = new Customer();
  const handler = context.mock.fn(() => void expire());
  assert.equal(await overHttp1(await start(context, [customer.options({ refundOn })], handler)).status, 503);
  assert.deepEqual([await customer.billed(), handler.mock.callCount()], [0, 1]);

  for (const [options, headers] of [[{ refundOn: [] }, {}], [{}, { order: "a" }]]) {
    const request = overHttp1(await start(context, [customer.options(options)], handler), headers);
    const [proceed] = await once(customer.events, "check");
    expire();
    assert.equal(await request.status, 503);
    proceed();
    assert.deepEqual([await customer.billed(), handler.mock.callCount()], [0, 1]);
  }
});

test("a socket that the application destroys counts as 500, and one that malformed input breaks does not", async (context) => {
  const customer = new Customer();
  let handler;
  let closed;
  const url = await withExpress(express)(context, [customer.options({ refundOn })], (response) => ((closed = closing(response)), handler(response)));
  for (handler of [
    (response) => void response.setTimeout(1),
    (response) => void response.socket.destroy(),
    (response) => fail(response.writeHead(200)),
    (response) => response.end(17),
  ]) {
    await overHttp1(url).status;
    await closed;
    assert.equal(await customer.billed(), 0, `${handler}`);
  }

  let expected = 0;
  for (const breakIt of [
    (socket) => socket.write("no request\r\n\r\n"),
    (socket) => socket.end(),
    (socket) => socket.resetAndDestroy(),
    (socket) => socket.write("CONNECT test:1 HTTP/1.1\r\nhost: test\r\n\r\n"),
    (socket, server) => server.on("clientError", (_, peer) => peer.destroy()) && socket.write("no request\r\n\r\n"),
  ]) {
    const socket = net.connect(new URL(url).port, "127.0.0.1").resume();
    socket.write("GET / HTTP/1.1\r\nhost: test\r\n\r\n");
    breakIt(socket, (await new Promise((resolve) => (handler = resolve))).socket.server);
    await closed;
    assert.equal(await customer.billed(), ++expected, `${breakIt}`);
  }
});

test("Fastify's replies with a stream are refunded until their first chunk", async (context) => {
  const customer = new Customer();
  const app = Fastify({ forceCloseConnections: true }).addHook("preHandler", fastifyHook(customer.options({ refundOn })));
  const url = await listen(context, app.get("/:when", (request, reply) => reply.send(brokenStream(reply.raw, request.params.when === "late"))));
  assert.deepEqual([await overHttp1(`${url}/early`).status, await customer.billed()], [500, 0]);
  assert.deepEqual([(await app.inject("/early")).statusCode, await customer.billed()], [500, 0]);
  assert.deepEqual([await overHttp1(`${url}/late`).status, await customer.billed()], [0, 1]);
});

test("Fastify's handlerTimeout and a hijacked reply count by their statuses", async (context) => {
  const customer = new Customer();
  const app = Fastify({ forceCloseConnections: true }).addHook("preHandler", fastifyHook(customer.options({ refundOn })));
  app.get("/slow", { handlerTimeout: 200 }, () => new Promise(() => {}));
  const url = await listen(context, app.get("/:status", (request, reply) => answer(Number(request.params.status))(reply.hijack().raw)));
  assert.deepEqual([await overHttp1(`${url}/502`).status, await customer.billed()], [502, 0]);
  assert.equal(await overHttp1(`${url}/slow`).status, 503);
  await until(() => customer.undone.length === 2);
  assert.deepEqual([await overHttp1(`${url}/201`).status, await customer.billed()], [201, 1]);
});

test("a WebSocket is billed however it closes, and a refused handshake counts as 403", async (context) => {
  const customer = new Customer();
  const statuses = [];
  const app = Fastify({ forceCloseConnections: true });
  await app.register(websocket, { options: { verifyClient: ({ req }) => req.url !== "/refused" } });
  let raw;
  const skip = (request) => void (raw = request.raw.socket);
  app.addHook("onRequest", fastifyHook(customer.options({ skip, refundOn: (status) => statuses.push(status) && status >= 400 })));
  const handler = context.mock.fn((socket, request) => (request.url === "/closed" ? socket.terminate() : fail()));
  const url = await listen(context, app.get("/:how", { websocket: true }, handler));
  const headers = { connection: "upgrade", upgrade: "websocket", "sec-websocket-version": 13, "sec-websocket-key": `${"A".repeat(22)}==` };
  const connect = (route) => http.get(url + route, { headers }).on("error", () => {}).on("upgrade", (_, socket) => socket.resume()).on("response", text);
  for (const [route, bill] of [["/closed", 1], ["/throws", 2], ["/refused", 2]]) {
    await once(connect(route), "close");
    await until(() => raw.destroyed);
    assert.equal(await customer.billed(), bill);
  }
  assert.deepEqual(statuses, [101, 101, 403]);

  const request = connect("/left");
  const [proceed] = await once(customer.events, "check");
  request.destroy();
  await until(() => raw.readableEnded || raw.destroyed);
  proceed();
  assert.deepEqual([await customer.billed(), handler.mock.callCount(), raw.destroyed], [2, 2, true]);
});

test("a body reaches the handler whole after a slow check", async (context) => {
  const customer = new Customer();
  const body = "x".repeat(1 << 20);
  const url = await withExpress(express)(context, [customer.options({ refundOn })], async (response) => answer((await text(response.req)) === body ? 200 : 400)(response));
  assert.equal(await overHttp1(url, { order: "a" }, body).status, 200);
});

test("a pipelined request that destroys the socket does not refund the one before it", async (context) => {
  const customer = new Customer();
  const other = (request, _, next) => (request.url === "/" ? next() : request.socket.destroy());
  let started;
  const url = await withExpress(express, [other])(context, [customer.options({ refundOn })], (response) => started(response));
  const socket = net.connect(new URL(url).port, "127.0.0.1").resume();
  socket.write("GET / HTTP/1.1\r\nhost: test\r\n\r\n");
  const closed = closing(await new Promise((resolve) => (started = resolve)));
  socket.write("GET /other HTTP/1.1\r\nhost: test\r\n\r\n");
  await closed;
  assert.equal(await customer.billed(), 1);
});

test("a refunded response is sent although its handler then throws", async (context) => {
  const customer = new Customer();
  const url = await withExpress(express)(context, [customer.options({ refundOn })], (response) => fail(answer(502)(response)));
  assert.deepEqual([await overHttp1(url).status, await customer.billed()], [502, 0]);
});

test("a replay that has succeeded stands for its whole ID", async (context) => {
  const customer = new Customer();
  let replay;
  const url = await withExpress(express)(context, [customer.options()], (response, decision) => answer(200)(response, (replay = decision)));
  for (let count = 0; count < 2; count++) await overHttp1(url, { order: "a" }).status;
  assert.deepEqual([await customer.billed(), await customer.refund(replay), await customer.billed()], [1, 1, 0]);
});

test("without a response, a limiter sees a fetch request's signal, and refuses refundOn", async () => {
  const customer = new Customer();
  const options = customer.options({ cost: 1, requestId: () => "a" });
  const admission = await requestLimiter(options)(new Request("http://localhost/", { signal: AbortSignal.abort() }));
  assert.deepEqual([admission.allowed, admission.status, await customer.billed()], [false, 499, 0]);
  for (const response of [undefined, { getHeader() {} }]) {
    await assert.rejects(requestLimiter({ ...options, refundOn })({}, response), { name: "TypeError", message: /refundOn and ifUnchecked need a second argument/ });
  }
  assert.deepEqual(Object.keys(await requestLimiter(options)(new Request("http://localhost/"))), ["allowed", "headers", "decision"]);
  assert.equal(await customer.billed(), 1);
});

test("orders whose IDs are the successors of a refunded one are each billed", async () => {
  const customer = new Customer();
  const limit = requestLimiter(customer.options({ cost: 1, requestId: (id) => ({ id, bodyDigest: "" }) }));
  const ids = ["order"];
  while (ids.length < 5) {
    const { decision } = await limit("order");
    await customer.refund(decision);
    ids.push(`after:${createHash("sha256").update(ids.length === 1 ? decision.requestId : ids.at(-1)).digest("hex")}`);
  }
  for (const id of ids) assert.equal((await limit(id)).decision.replayed, undefined);
  assert.equal(await customer.billed(), 5);
});

test("a refund that fails or hangs, or a refundOn that fails, costs no response", async (context) => {
  const warnings = captureWarnings(context);
  const check = async () => ({ allowed: true, headers: {} });
  for (const [refund, choice, warning] of [
    [fail, refundOn, /1 under the policy "p" for the key "k", as its refund failed/],
    [() => new Promise(() => {}), refundOn, /^$/],
    [fail, fail, /refundOn failed for the status 503/],
    [fail, async () => true, /not a promise/],
  ]) {
    const url = await withExpress(express)(context, [{ client: { check, refund }, policy: "p", key: () => "k", refundOn: choice }], answer(503));
    assert.equal(await overHttp1(url).status, 503);
    assert.match(warnings.splice(0).join(), warning);
  }
});

test("a wrong refundOn is named at the start", () => {
  const options = { client: new Client(cluster.url), policy: "p" };
  for (const wrong of [500, "5xx", ["500"], [5], true, null]) assert.throws(() => expressMiddleware({ ...options, refundOn: wrong }), /refundOn must be/);
  assert.throws(() => expressMiddleware({ ...options, refundOn, ifUnchecked: true }), /ifUnchecked excludes refundOn/);
  assert.throws(() => expressMiddleware({ ...options, refundOn, client: { check() {} } }), /has the method refund/);
});
