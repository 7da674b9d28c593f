// `honoMiddleware` among Hono's own middleware, under @hono/node-server and without it, against real nodes.
"use strict";

const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
const { after, before, test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { getRequestListener } = require("@hono/node-server");
const { Hono } = require("hono");
const { bodyLimit } = require("hono/body-limit");
const { every } = require("hono/combine");
const { cors } = require("hono/cors");
const { HTTPException } = require("hono/http-exception");
const { streamSSE, streamText } = require("hono/streaming");
const { timeout } = require("hono/timeout");
const { trimTrailingSlash } = require("hono/trailing-slash");
const { validator } = require("hono/validator");
const { Client, addressKey, apiKey, honoMiddleware } = require("..");
const { INTERNALS } = require("../lib/client.js");
const { serve, startCluster, until } = require("./cluster.js");

const POLICIES = `policy = [
  { name = "paid", algorithm = "fixed_window", limit = 1000, calendar = "month", record_usage = true },
  { name = "address", algorithm = "sliding_log", limit = 40, window = "1h" },
  { name = "user", algorithm = "sliding_log", limit = 2, window = "1h" },
  { name = "one", algorithm = "concurrency", limit = 1, ttl = "1h" },
]`;

let cluster;
before(async () => (cluster = await startCluster(POLICIES, 70)));
after(() => cluster.stop());

class Customer extends Client {
  key = randomUUID();

  constructor() {
    super({ url: cluster.url, timeoutMs: 20_000 });
  }

  limiter(policy, others) {
    return honoMiddleware({ client: this, policy, key: () => this.key, ...others });
  }

  /** It waits for the refunds and charges that are under way. */
  async used(policy) {
    await this[INTERNALS].returns.all();
    return (await this.peek(policy, this.key, { cost: 0 })).used;
  }
}

async function onNode(context, app) {
  const url = await serve(context, getRequestListener(app.fetch));
  return (path, options) => fetch(url + path, { redirect: "manual", duplex: "half", ...options });
}
const elsewhere = async (_, app) => (path, options) => app.request(path, { duplex: "half", ...options });

async function status(pending) {
  const response = await pending;
  await response.text().catch(() => {});
  return response.status;
}

const ok = (context) => context.text("ok");
const fail = () => assert.fail("the work has failed");
const json = (value) => new Blob([JSON.stringify(value)], { type: "application/json" });

function form(content) {
  const body = new FormData();
  body.append("file", new Blob([content]), "a.txt");
  return body;
}

/** Asserts the status and the bill of a request to each application. */
async function assertBills(context, start, cases) {
  context.mock.method(console, "error", () => {});
  for (const [build, expected, path = "/", options = {}] of cases) {
    const customer = new Customer();
    const send = await start(context, build(new Hono(), customer.limiter("paid")));
    assert.deepEqual([await status(send(path, options)), await customer.used("paid")], expected, `${build}`);
  }
}

for (const [name, start] of [["elsewhere", elsewhere], ["on Node", onNode]]) {
  test(`${name}: bodyLimit does not separate the guard from the later limiter`, async (context) => {
    const customer = new Customer();
    const app = new Hono().use(cors(), customer.limiter("address", { ifUnchecked: true }), bodyLimit({ maxSize: 100 }));
    const send = await start(context, app.post("/", customer.limiter("user"), ok));
    const post = () => send("/", { method: "POST", body: new Blob(["chunked"]).stream() });
    assert.deepEqual([await status(post()), await status(post()), await status(post())], [200, 200, 429]);
    const { headers } = await post();
    assert.deepEqual(["access-control-allow-origin", "content-type", "x-ratelimit-limit"].map((one) => headers.get(one)), ["*", "application/problem+json", "2"]);
    assert.equal(await customer.used("address"), 2);
    assert.deepEqual([await status(send("/missing")), await customer.used("address")], [404, 3]);
  });

  test(`${name}: the ID covers a body that has been read before the limiter, or is read after it`, async (context) => {
    const reading = (method) => (one, next) => Promise.resolve(one.req[method]()).then(next);
    for (const [earlier, make, method] of [
      [(_, next) => next(), json, "json"],
      [bodyLimit({ maxSize: 100 }), (content) => new Blob([content]).stream(), "text"],
      [validator("json", (value) => value), json, "json"],
      [validator("form", (value) => value), form, "formData"],
      ...["json", "text", "blob", "arrayBuffer"].map((one) => [reading(one), json, one]),
      ...["formData", "parseBody"].map((one) => [reading(one), form, one]),
    ]) {
      const customer = new Customer();
      const limit = customer.limiter("paid", { requestId: (one) => one.req.header("order") });
      const send = await start(context, new Hono().post("/", earlier, limit, reading(method), (one) => one.text(one.get("quorate").requestId)));
      const order = async (content) => (await send("/", { method: "POST", headers: { order: "1" }, body: make(content) })).text();
      const ids = [await order("a"), await order("a"), await order("b")];
      assert.match(ids[0], /^order:/, method);
      assert.deepEqual([ids[0] === ids[1], ids[0] === ids[2], await customer.used("paid")], [true, false, 2], method);
    }
  });

  test(`${name}: a body that was read past Hono is refused uncharged`, async (context) => {
    const customer = new Customer();
    const app = new Hono().onError((error, one) => one.text(error.message, 500));
    const send = await start(context, app.use((one, next) => one.req.raw.text().then(next), customer.limiter("paid", { requestId: () => "1" }), ok));
    assert.match(await (await send("/", { method: "POST", body: "a" })).text(), /already read it/);
    assert.equal(await customer.used("paid"), 0);
  });

  test(`${name}: a request is billed by what follows the limiter`, (context) => {
    const preflight = { method: "OPTIONS", headers: { origin: "https://app.example.com" } };
    const failing = () => new Response(new ReadableStream({ pull: () => sleep(20).then(fail) }));
    const missing = () => Promise.reject(new HTTPException(404));
    return assertBills(context, start, [
      [(app, limit) => app.get("/", limit, ok), [200, 1]],
      [(app, limit) => app.get("/", limit, (one) => one.text("")), [200, 1]],
      [(app, limit) => app.get("/", limit, fail), [500, 0]],
      [(app, limit) => app.get("/", limit, missing), [404, 1]],
      [(app, limit) => app.get("/", limit, failing), [200, 0]],
      [(app, limit) => app.get("/", limit, (one) => streamText(one, fail)), [200, 0]],
      [(app, limit) => app.get("/", limit, (one) => streamSSE(one, () => sleep(20).then(fail))), [200, 0]],
      [(app, limit) => app.get("/", limit, (one) => streamText(one, (stream) => stream.write("a").then(fail))), [200, 1]],
      [(app, limit) => app.use(limit, cors()).get("/", ok), [204, 0], "/", preflight],
      [(app, limit) => app.get("/", limit, () => {}), [500, 0]],
      [(app, limit) => app.get("/", every(limit, (one) => one.redirect("/a"))), [302, 1]],
      [(app, limit) => app.all("/", limit, (one, next) => (next ? one.redirect("/a") : fail())), [302, 1]],
      [(app, limit) => app.use(limit).mount("/", () => Response.redirect("http://localhost/a")), [302, 1]],
      [(app, limit) => app.route("/", new Hono().use(limit).get("/a", ok)).route("/", new Hono().use(limit).get("/b", ok)), [200, 1], "/b"],
      [(app, limit) => app.use(limit).get("/", (one) => one.redirect("/a")), [302, 1]],
      [(app, limit) => app.use(limit).all("/", () => Response.redirect("http://localhost/a")), [302, 1]],
    ]);
  });

  test(`${name}: the headers show the tightest of several limiters, and a permit ends with the response`, async (context) => {
    const customer = new Customer();
    const send = await start(context, new Hono().use(customer.limiter("one"), customer.limiter("address"), ok));
    for (let count = 0; count < 2; count++) {
      const response = await send("/");
      assert.deepEqual([await response.text(), response.headers.get("x-ratelimit-limit")], ["ok", "1"]);
      await until(async () => (await customer.used("one")) === 0);
    }
  });
}

test("on Node: a request is billed by what earlier middleware makes of it", (context) =>
  assertBills(context, onNode, [
    [(app, limit) => app.use(timeout(500)).get("/", limit, () => new Promise(() => {})), [504, 0]],
    [(app, limit) => app.use((_, next) => next().then(fail)).get("/", limit, ok), [500, 0]],
    [(app, limit) => app.use(trimTrailingSlash(), limit).get("/a", ok), [301, 0], "/a/"],
  ]));

test("on Node: a hang-up stays billed, although its stream then ends without content", async (context) => {
  const customer = new Customer();
  let hasEnded = false;
  const work = (stream) => new Promise((resolve) => stream.onAbort(resolve)).then(() => (hasEnded = true));
  const send = await onNode(context, new Hono().get("/", customer.limiter("paid"), (one) => streamText(one, work)));
  await (await send("/")).body.cancel();
  await until(() => hasEnded);
  assert.equal(await customer.used("paid"), 1);
});

test("the key helpers take the context, and find the peer of each server", async (context) => {
  const client = { check: async (_, key) => ({ allowed: true, headers: { "x-key": key } }) };
  const appWith = (key) => new Hono().use(honoMiddleware({ client, limits: [{ policy: "p", key }], trustedProxies: ["10.0.0.0/8"] }), ok);
  const keyOf = async (pending) => (await pending).headers.get("x-key");
  context.mock.method(console, "warn", () => {});
  const headers = { "x-forwarded-for": "192.0.2.1", "x-api-key": "secret" };
  for (const app of [appWith(undefined), appWith((one) => addressKey(one))]) {
    assert.equal(await keyOf((await onNode(context, app))("/", { headers })), "127.0.0.1");
    assert.equal(await keyOf(app.request("/", { headers }, { remoteAddr: { hostname: "203.0.113.9" } })), "203.0.113.9");
    assert.equal(await keyOf(app.request("/", { headers }, { requestIP: () => ({ address: "203.0.113.9" }) })), "203.0.113.9");
  }
  assert.equal(await keyOf(appWith(apiKey("x-api-key")).request("/", { headers })), "2bb80d537b1da3e38bd30361aa855686");
});
