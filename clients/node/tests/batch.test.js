// Batches and connections, against mock gateways.
"use strict";

const assert = require("node:assert/strict");
const { execFile } = require("node:child_process");
const { text } = require("node:stream/consumers");
const { test } = require("node:test");
const { promisify } = require("node:util");
const { Client } = require("..");
const { serve, until } = require("./cluster.js");

const grant = ({ limits }) => ({ allowed: true, degraded: false, decided_by: "cluster", limits });
const line = ({ check }, index) => `${JSON.stringify({ index, status: 200, headers: { ratelimit: `${index}` }, body: grant(check) })}\n`;
const answerAll = (calls, response) => response.end(calls.map(line).reverse().join(""));
const burst = (client, length, options) => Array.from({ length }, (_, key) => client.check("p", key, options));
const sizes = (seen) => seen.splice(0).map((one) => one.calls?.length ?? "single").sort();

/** Starts a gateway, and a client that has seen its offer. The clock stands still, so that a slow machine splits no batch. */
async function start(context, { onBatch = answerAll, offer = "64", ...options } = {}) {
  const clock = { now: 0 };
  performance.now = () => clock.now;
  context.after(() => delete performance.now);
  const seen = [];
  const url = await serve(context, async (request, response) => {
    const body = JSON.parse(await text(request));
    seen.push({ ...body, socket: request.socket });
    if (offer && request.headers["quorate-batch"] === "?1") response.setHeader("quorate-batch", offer);
    if (request.url === "/v1/batch") onBatch(body.calls, response);
    else if (body.limits[0].key === "drop") request.socket.destroy();
    else response.end(JSON.stringify(grant(body)));
  });
  const client = new Client({ url, timeoutMs: 60_000, ...options });
  await client.check("p", "first", { timeoutMs: 60_000 });
  return { client, seen, url, clock, socket: seen.pop().socket };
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
    const { client, seen } = await start(context, settings);
    await Promise.all(burst(client, 2, options));
    assert.deepEqual(sizes(seen), ["single", "single"]);
  }
  assert.throws(() => new Client({ batch: 64 }), /batch must be a boolean/);
});

test("a refused batch is sent singly, and batches pause for a minute", async (context) => {
  const { client, seen, clock } = await start(context, { onBatch: (_, response) => response.writeHead(404).end() });
  for (const [now, batches] of [[0, [2]], [59_999, []], [60_000, []], [60_000, [2]]]) {
    clock.now = now;
    await Promise.all(burst(client, 2));
    assert.deepEqual(sizes(seen), [...batches, "single", "single"]);
  }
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
  const { client, seen, socket } = await start(context);
  socket.destroy();
  await client.check("p", "k");
  await assert.rejects(client.check("p", "drop"), { code: "unavailable", mayHaveCharged: true });
  assert.deepEqual([seen.length, seen[0].socket === seen[1].socket], [2, true]);
});

test("a failed TLS handshake is no outage", async (context) => {
  const url = (await start(context)).url.replace("http", "https");
  await assert.rejects(new Client({ url, timeoutMs: 60_000 }).check("p", "k"), { code: "forbidden", mayHaveCharged: false });
});

test("a program that changes fetch keeps it, and no idle connection keeps a program alive", async (context) => {
  const dispatcher = "new Response(); const name = [2, 1].map((n) => Symbol.for(`undici.globalDispatcher.${n}`)).find((one) => global[one]);";
  const cases = [
    [dispatcher, [2, "single"]],
    [`${dispatcher} global[name] = new global[name].constructor({ connect: { timeout: 9000 } });`],
    ["const own = fetch; global.fetch = (...all) => own(...all);"],
    ["delete process.getBuiltinModule;"],
  ];
  const run = async ([setup, expected = Array(3).fill("single")]) => {
    const { url, seen } = await start(context);
    const program = `${setup}
      performance.now = () => 0;
      const client = new (require("..").Client)({ url: "${url}", timeoutMs: 60000 });
      const check = () => client.check("p", "k");
      const report = () => console.log(process.getActiveResourcesInfo().includes("TCPSocketWrap"));
      check().then(() => Promise.all([check(), check()])).then(() => setTimeout(report, 20));`;
    const { stdout } = await promisify(execFile)(process.execPath, ["--eval", program], { cwd: __dirname });
    assert.deepEqual([sizes(seen), stdout], [expected, "false\n"], setup);
  };
  await Promise.all(cases.map(run));
});
