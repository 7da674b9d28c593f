// Batches and connections, against mock gateways.
"use strict";

const assert = require("node:assert/strict");
const { AsyncLocalStorage } = require("node:async_hooks");
const { execFile } = require("node:child_process");
const http = require("node:http");
const { text } = require("node:stream/consumers");
const { test } = require("node:test");
const { promisify } = require("node:util");
const { Client } = require("..");
const { serve, until } = require("./cluster.js");

const grant = ({ limits }) => ({ allowed: true, degraded: false, decided_by: "cluster", limits });
const line = ({ check }, index) => `${JSON.stringify({ index, status: 200, headers: { ratelimit: `${index}` }, body: grant(check) })}\n`;
const answerAll = (calls, response) => response.end(calls.map(line).reverse().join(""));
const answerProbe = (response) => response.end('{"index":0,"status":400}\n');
const burst = (client, length, options) => Array.from({ length }, (_, key) => client.check("p", key, options));
const sizes = (seen) => seen.splice(0).map((one) => one.calls?.length ?? "single").sort();

/** Sends pairs of checks until one goes as a batch. */
async function untilBatched(client) {
  const pair = () => Promise.all([0, 1].map(() => client.check("warm-up", "k", { timeoutMs: 60_000 })));
  while (!(await pair())[0].headers.ratelimit);
}

/**
 * Starts a gateway, and a client that has seen its offer. Unless `isCold`, the client already sends batches.
 * The clock stands still, so that a slow machine splits no batch.
 */
async function start(context, { onBatch = answerAll, onProbe = answerProbe, offer = "64", isCold = false, ...options } = {}) {
  const clock = { now: 0 };
  performance.now = () => clock.now;
  context.after(() => delete performance.now);
  const seen = [];
  const probes = [];
  const url = await serve(context, async (request, response) => {
    const body = JSON.parse(await text(request));
    if (body.calls && !body.calls[0].check) {
      probes.push(request.headers);
      onProbe(response);
      return;
    }
    const isWarmUp = (body.calls?.[0].check ?? body).limits[0].policy === "warm-up";
    if (!isWarmUp) seen.push({ ...body, socket: request.socket });
    if (offer && request.headers["quorate-batch"] === "?1") response.setHeader("quorate-batch", offer);
    if (request.url === "/v1/batch") (isWarmUp ? answerAll : onBatch)(body.calls, response);
    else if (body.limits[0].key === "drop") request.socket.destroy();
    else response.end(JSON.stringify(grant(body)));
  });
  const client = new Client({ url, timeoutMs: 60_000, ...options });
  await client.check("p", "first", { timeoutMs: 60_000 });
  if (!isCold) await untilBatched(client);
  return { client, seen, probes, url, clock, socket: seen.pop().socket };
}

test("2,000 callers get their own answers over few connections", async (context) => {
  const { client, seen } = await start(context);
  const results = await Promise.all(burst(client, 2000));
  assert.deepEqual(results.map((one) => Number(one.limits[0].key)), [...results.keys()]);
  assert.deepEqual(results[3].headers, { ratelimit: "3" });
  assert.ok(new Set(seen.map((one) => one.socket)).size <= 8);
  assert.equal(Math.max(...seen.map((one) => one.calls?.length ?? 1)), 64);
});

test("a batch has one token, timeout and set of headers, and at most 64 KiB", async (context) => {
  const tokens = [];
  const { client, seen } = await start(context, { token: () => tokens.pop() ?? "t" });
  const groups = [{}, { timeoutMs: 50_000 }, { requestId: "r" }, { refundIfLate: "gateway" }];
  await Promise.all(groups.flatMap((options, index) => burst(client, index + 2, options)));
  assert.deepEqual(sizes(seen), [2, 3, 4, 5]);
  tokens.push(..."ababa");
  await Promise.all(burst(client, 5));
  assert.deepEqual(sizes(seen), [2, 3]);
  await Promise.all(Array.from({ length: 5 }, () => client.check("p", "é".repeat(10_000))));
  assert.deepEqual(sizes(seen), [2, 3]);
});

test("calls go singly without an offer, or if they need their own request", async (context) => {
  const calls = [{ idempotencyKey: "k" }, { signal: new AbortController().signal }, { requestId: "r", refundIfLate: true }];
  for (const [settings, options] of [[{ offer: "" }], [{ offer: "?1" }], [{ batch: false }], ...calls.map((one) => [{}, one])]) {
    const { client, seen, probes } = await start(context, { ...settings, isCold: !options });
    await Promise.all(burst(client, 2, options));
    assert.deepEqual([sizes(seen), probes.length], [["single", "single"], options ? 1 : 0]);
  }
  assert.throws(() => new Client({ batch: 64 }), /batch must be a boolean/);
});

test("a refused batch is sent singly, and batches pause for a minute", async (context) => {
  for (const status of [404, 302]) {
    const { client, seen, probes, clock } = await start(context, { onBatch: (_, response) => response.writeHead(status).end() });
    for (const [now, batches] of [[0, [2]], [59_999, []], [59_999, []]]) {
      clock.now = now;
      await Promise.all(burst(client, 2));
      assert.deepEqual([sizes(seen), probes.length], [[...batches, "single", "single"], 1]);
    }
    clock.now = 60_000;
    await untilBatched(client);
  }
});

test("no charge is batched behind a proxy that does not forward batches", async (context) => {
  const page = (status, body) => (response) => response.writeHead(status).end(body);
  for (const onProbe of [page(404), page(503), page(302), page(200, "welcome"), page(200, "{}"), (it) => it.destroy(), () => {}]) {
    const { client, seen, probes } = await start(context, { onProbe, isCold: true, token: "t" });
    for (let round = 0; round < 5; round++) await Promise.all(burst(client, 2));
    assert.deepEqual(sizes(seen), Array(10).fill("single"));
    assert.ok(probes.length <= 2 && probes[0].authorization === "Bearer t");
  }
});

test("batches stop while a proxy no longer forwards them", async (context) => {
  for (const onFault of [(it) => it.destroy(), (it) => it.writeHead(503).end(), () => {}]) {
    let onProbe = answerProbe;
    const { client, seen, clock } = await start(context, { onProbe: (it) => onProbe(it), onBatch: (_, it) => onFault(it) });
    onProbe = (response) => response.destroy();
    await Promise.all(burst(client, 2, { timeoutMs: 500 }).map((call) => assert.rejects(call)));
    for (let round = 0; round < 3; round++) await Promise.all(burst(client, 2));
    assert.deepEqual(sizes(seen), [2, ...Array(6).fill("single")]);
    onProbe = answerProbe;
    clock.now = 1000;
    await untilBatched(client);
  }
});

test("a request is made in the async context of its own caller", async (context) => {
  const [storage, { request }, traces] = [new AsyncLocalStorage(), http, []];
  const traced = (options) => {
    traces.push(`${options.path} ${storage.getStore()}`);
    return request(options);
  };
  http.request = Object.assign(traced, { __wrapped: true });
  context.after(() => (http.request = request));
  for (const [settings, ...batches] of [
    [{ isCold: true, batch: false }],
    [{ isCold: true, maxConnections: 1 }],
    [{ isCold: true, onProbe: (response) => response.destroy() }, "/v1/batch undefined"],
    [{ onBatch: (_, response) => response.writeHead(404).end() }, "/v1/batch b"],
  ]) {
    const { client } = await start(context, settings);
    traces.length = 0;
    await Promise.all([..."abc"].map((name) => storage.run(name, () => client.check("p", name, name === "a" ? { idempotencyKey: "k" } : {}))));
    assert.deepEqual(traces.sort(), [...batches, "/v1/check a", "/v1/check b", "/v1/check c"]);
  }
});

test("a package that is loaded under fake timers works with them, and after them", async (context) => {
  const { url } = await start(context);
  const silent = await serve(context, () => {});
  const program = `const { timers } = require("node:test").mock;
    timers.enable();
    const { Client } = require("..");
    const [client, hung] = [new Client("${url}"), new Client({ url: "${silent}", timeoutMs: 50 })];
    const many = (one, options) => Promise.allSettled(Array.from({ length: 140 }, () => one.check("p", "k", options)));
    const granted = async () => (await many(client, { timeoutMs: 60000 })).filter((one) => one.value.allowed).length;
    const failure = () => hung.check("p", "k").catch((error) => error.code);
    (async () => {
      const results = [await granted()];
      const stop = new AbortController();
      await Promise.all([many(hung, { signal: stop.signal }), stop.abort()]);
      timers.reset();
      results.push(await granted(), await failure());
      timers.enable();
      console.log(...results, await failure());
      process.exit();
    })();`;
  const { stdout } = await promisify(execFile)(process.execPath, ["--eval", program], { cwd: __dirname, timeout: 60_000 });
  assert.equal(stdout, "140 140 deadline deadline\n");
});

test("calls that wait for a slow probe keep a program alive under fake timers", async (context) => {
  const { url, probes } = await start(context, { isCold: true, onProbe: (response) => setTimeout(answerProbe, 200, response) });
  const program = `require("node:test").mock.timers.enable();
    performance.now = () => 0;
    const client = new (require("..").Client)({ url: "${url}", timeoutMs: 60000 });
    const check = async () => (await client.check("p", "k")).allowed;
    check().then(() => Promise.all([check(), check()])).then((all) => console.log(all.join()));`;
  const { stdout } = await promisify(execFile)(process.execPath, ["--eval", program], { cwd: __dirname, timeout: 60_000 });
  assert.deepEqual([stdout, probes.length], ["true,true\n", 1]);
});

test("a batch that may have run is not repeated, and opens no breaker", async (context) => {
  for (const [status, code] of [[0, "unavailable"], [504, "unavailable"], [408, "protocol"], [200, "protocol"]]) {
    const onBatch = (_, response) => (status ? response.writeHead(status).end("{}\n") : response.destroy());
    const { client, seen } = await start(context, { onBatch });
    await Promise.all(burst(client, 3).map((call) => assert.rejects(call, { code, mayHaveCharged: true })));
    await client.check("p", "k");
    assert.deepEqual(sizes(seen), [3, "single"]);
  }
});

test("only the unanswered call of a broken batch is repeated under its ID", async (context) => {
  const { client, seen } = await start(context, { onBatch: (calls, response) => response.write(`${line(calls[0], 0)}{"ind`, () => response.destroy()) });
  await Promise.all(burst(client, 2, { requestId: "r" }));
  assert.deepEqual([seen.length, seen[1].limits[0].key, seen[1].retry], [2, "1", true]);
});

test("a slow call delays no other, and its timeout closes the connection", async (context) => {
  const { client, seen } = await start(context, { timeoutMs: 1000, onBatch: (calls, response) => response.write(line(calls[1], 1)) });
  const [slow, fast] = burst(client, 2);
  assert.equal((await Promise.race([slow, fast])).limits[0].key, "1");
  await assert.rejects(slow, { code: "deadline", mayHaveCharged: true });
  await until(() => seen[0].socket.destroyed);
  assert.equal((await client.check("p", "k")).allowed, true);
});

test("a response that stays open after its last answer is closed", async (context) => {
  const { client, seen } = await start(context, { onBatch: (calls, response) => response.write(calls.map(line).join("")) });
  await Promise.all(burst(client, 2));
  await until(() => seen[0].socket.destroyed);
});

test("a closed connection is replaced only before the request is written", async (context) => {
  const { client, seen, socket } = await start(context, { isCold: true });
  socket.destroy();
  await client.check("p", "k");
  await assert.rejects(client.check("p", "drop"), { code: "unavailable", mayHaveCharged: true });
  assert.deepEqual([seen.length, seen[0].socket === seen[1].socket], [2, true]);
});

test("calls of a long turn are not written to a connection that was closed during it", async (context) => {
  const { client, seen, clock } = await start(context);
  await Promise.all(burst(client, 2));
  seen.pop().socket.destroy();
  const calls = [];
  for (let key = 0; key < 30; key++) {
    calls.push(client.check("p", key));
    for (let microtask = 0; microtask < 20; microtask++) await undefined;
    clock.now += 0.1;
  }
  assert.deepEqual((await Promise.all(calls)).map((one) => Number(one.limits[0].key)), [...calls.keys()]);
});

test("a failed TLS handshake is no outage", async (context) => {
  const url = (await start(context)).url.replace("http", "https");
  await assert.rejects(new Client({ url, timeoutMs: 60_000 }).check("p", "k"), { code: "forbidden", mayHaveCharged: false });
});

test("a program that changes fetch keeps it, and no idle connection or probe keeps a program alive", async (context) => {
  const dispatcher = "new Response(); const name = [2, 1].map((n) => Symbol.for(`undici.globalDispatcher.${n}`)).find((one) => global[one]);";
  const cases = [
    [dispatcher, 1],
    [`${dispatcher} global[name] = new global[name].constructor({ connect: { timeout: 9000 } });`],
    ["const own = fetch; global.fetch = (...all) => own(...all);"],
    ["delete process.getBuiltinModule;"],
  ];
  const run = async ([setup, expected = 0]) => {
    const { url, seen, probes } = await start(context, { isCold: true, onProbe: () => {} });
    const program = `${setup}
      performance.now = () => 0;
      const client = new (require("..").Client)({ url: "${url}", timeoutMs: 60000 });
      const check = () => client.check("p", "k");
      const report = () => console.log(process.getActiveResourcesInfo().includes("TCPSocketWrap"));
      check().then(() => Promise.all([check(), check()])).then(() => setTimeout(report, 20));`;
    const { stdout } = await promisify(execFile)(process.execPath, ["--eval", program], { cwd: __dirname });
    assert.deepEqual([sizes(seen), probes.length, stdout], [Array(3).fill("single"), expected, "false\n"], setup);
  };
  await Promise.all(cases.map(run));
});
