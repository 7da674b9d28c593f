// The calls and log entries that the store for express-rate-limit makes, on a node of its own whose log is quiet.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { QuorateError, QuorateStore } = require("..");
const { until } = require("./cluster.js");

const BINARIES = process.env.QUORATE_BINARIES ?? path.join(__dirname, "../../../target/debug");
const POLICIES = path.join(__dirname, "../../../deploy/adapter-policy-aligned.toml");
const HOUR_MS = 3_600_000;

/** @returns {Promise<string>} */
async function freePort() {
  const server = net.createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return `${port}`;
}

/**
 * Runs one node until the test ends.
 * @param {import("node:test").TestContext} t
 * @returns {Promise<{ url: string, quorate: (...words: string[]) => any }>}
 */
async function startNode(t) {
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "quorate-"));
  const [port, http] = await Promise.all([freePort(), freePort()]);
  const options = ["dev", "--nodes", "1", "--data-dir", path.join(directory, "data"), "--port", port, "--http", http];
  const dev = spawn(path.join(BINARIES, "quorated"), options, { env: {}, stdio: ["ignore", "pipe", "inherit"] });
  const exited = once(dev, "exit");
  t.after(async () => {
    dev.kill();
    await exited;
    fs.rmSync(directory, { recursive: true });
  });
  let output = "";
  dev.stdout.on("data", (chunk) => (output += chunk));
  await until(() => / pid \d+/.test(output));
  const flags = ["--endpoints", `127.0.0.1:${port}`, "--timeout", "30s", "--output", "json"];
  return {
    url: `http://127.0.0.1:${http}`,
    quorate: (...words) => JSON.parse(execFileSync(path.join(BINARIES, "quorate"), [...flags, ...words], { env: {} })),
  };
}

/**
 * @param {object} options
 * @param {object} limiter
 * @returns {QuorateStore}
 */
function storeFor(options, limiter) {
  const store = new QuorateStore({ aligned: true, ...options });
  store.init({ windowMs: HOUR_MS, limit: 2, ...limiter });
  return store;
}

/**
 * Returns the policy, the limit and the window of each call that one hit makes.
 * @param {object} limiter
 * @param {object} [options]
 * @returns {Promise<unknown[][]>}
 */
async function callsOfHit(limiter, options) {
  const calls = [];
  const client = { check: async (policy, _, { limit, windowMs }) => ({ used: calls.push([policy, limit, windowMs]) }) };
  await storeFor({ client, ...options }, limiter).increment("k");
  return calls;
}

test("a hit in each shipped window is one check with the real limit", async () => {
  const windows = [...fs.readFileSync(POLICIES, "utf8").matchAll(/name = "(.*)"[^]*?window = "(\d+)(.)"/g)];
  assert.equal(windows.length, 8);
  for (const [, policy, count, unit] of windows) {
    const windowMs = count * { s: 1000, m: 60_000, h: HOUR_MS, d: 24 * HOUR_MS }[unit];
    assert.deepEqual(await callsOfHit({ windowMs }), [[policy, 2, undefined]]);
  }
  assert.deepEqual(await callsOfHit({ limit: undefined, max: 7.5 }, { policy: "web" }), [["web-1h", 7, undefined]]);
});

test("the defaults, other windows, dynamic limits and limiters that decrement stay durable", async () => {
  assert.deepEqual(await callsOfHit({}, { aligned: undefined }), [["counters", 1e12, HOUR_MS]]);
  assert.deepEqual(await callsOfHit({ windowMs: 7000 }), [["counters", 1e12, 7000]]);
  for (const one of [{ limit: () => 2 }, { limit: Infinity }, { skipFailedRequests: true }, { skipSuccessfulRequests: true }]) {
    assert.deepEqual(await callsOfHit(one), [["counters", 1e12, HOUR_MS]]);
  }
});

test("an aligned store refuses a bad option, a missing window and a fallback's answer", async () => {
  const client = { check: async () => ({ allowed: true, decidedBy: "fail_open" }) };
  assert.throws(() => new QuorateStore({ client, aligned: "yes" }), /aligned must be a boolean/);
  await assert.rejects(new QuorateStore({ client, aligned: true }).resetKey("k"), /no window/);
  await assert.rejects(storeFor({ client }, {}).increment("k"), { code: "unavailable" });
});

test("a missing default policy names the file to apply", async () => {
  const cause = new QuorateError("unknown_policy", "no such policy");
  const options = { client: { check: () => Promise.reject(cause) }, aligned: false };
  const advised = { name: "QuorateError", code: "unknown_policy", message: /adapter-policy\.toml.*no such policy/, cause };
  await assert.rejects(storeFor(options, {}).increment("k"), advised);
  await assert.rejects(storeFor({ ...options, policy: "web" }, {}).increment("k"), { message: "no such policy" });
});

test("an aligned store counts only grants, and logs no repeated denial", async (t) => {
  const { url, quorate } = await startNode(t);
  const options = { url, timeoutMs: 20_000 };
  const store = storeFor(options, {});
  const missing = storeFor({ ...options, policy: "web" }, {});
  await assert.rejects(missing.increment("k"), { code: "unknown_policy", message: /adapter-policy-aligned.toml.*web-1h/ });
  await until(() => store.increment("ready").catch(() => false));
  await sleep(Math.max(0, 10_000 - ((Date.now() + 10_000) % HOUR_MS)));

  const totals = [];
  while (totals.length < 4) totals.push((await store.increment("k")).totalHits);
  assert.deepEqual(totals, [1, 2, 3, 3]);
  const { totalHits, resetTime } = await store.get("k");
  assert.deepEqual([totalHits, Math.round(resetTime / 60_000) % 60], [2, 0]);
  await store.decrement("k");
  assert.equal((await store.increment("k")).totalHits, 2);
  await store.resetKey("k");
  assert.equal(await store.get("k"), undefined);
  assert.equal((await storeFor(options, { limit: 0 }).increment("k")).totalHits, 1);

  /** @type {() => number} */
  const logged = () => quorate("cluster", "status").shards.reduce((sum, shard) => sum + shard.replicas[0].last_index, 0);
  /** @type {(aligned: boolean, firstLimit: number) => Promise<number>} */
  const entries = async (aligned, firstLimit) => {
    const key = crypto.randomUUID();
    /** @type {(limit: number) => Promise<unknown>} */
    const hit = (limit) => storeFor({ ...options, aligned }, { limit }).increment(key);
    for (let count = 0; count < 7; count++) await hit(firstLimit);
    await hit(6);
    const before = logged();
    // The limits differ, so the gateway's cache cannot answer.
    for (const limit of [1, 2, 3, 4, 5]) await hit(limit);
    return logged() - before;
  };
  assert.ok((await entries(false, 1000)) >= 5);
  // An attempt can meet an entry that the leader makes by itself. Only the second limit opens the escrow.
  for (const limit of [10, 1000]) await until(async () => (await entries(true, limit)) === 0);
});
