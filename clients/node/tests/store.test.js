// The store under express-rate-limit and express-slow-down, and its calls and log entries, on a node of its own whose log is quiet.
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
const express = require("express");
const { rateLimit } = require("express-rate-limit");
const { slowDown } = require("express-slow-down");
const { Client, QuorateError, QuorateStore } = require("..");
const { serve, until } = require("./cluster.js");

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
    quorate: (...words) => JSON.parse(execFileSync(path.join(BINARIES, "quorate"), [...flags, ...words], { env: {}, stdio: "pipe" })),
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
  const client = { check: async (policy, _, { limit, windowMs }) => ({ allowed: true, used: calls.push([policy, limit, windowMs]) }) };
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
  assert.deepEqual(await callsOfHit({}, { aligned: undefined }), [["counters", 2, HOUR_MS]]);
  assert.deepEqual(await callsOfHit({ windowMs: 7000 }), [["counters", 2, 7000]]);
  for (const one of [{ skipFailedRequests: true }, { skipSuccessfulRequests: true }]) {
    assert.deepEqual(await callsOfHit(one), [["counters", 2, HOUR_MS]]);
  }
  for (const one of [{ limit: () => 2 }, { limit: Infinity }, { limit: 0 }]) {
    assert.deepEqual(await callsOfHit(one), [["counters", 1e12, HOUR_MS]]);
  }
});

test("an aligned store refuses a bad option, a missing window and a fallback's answer", async () => {
  const client = { check: async () => ({ allowed: true, decidedBy: "fail_open" }) };
  assert.throws(() => new QuorateStore({ client, aligned: "yes" }), /aligned must be a boolean/);
  await assert.rejects(new QuorateStore({ client, aligned: true }).resetKey("k"), /no window/);
  await assert.rejects(storeFor({ client }, {}).increment("k"), { code: "unavailable" });
});

test("a denial of a key that has no window yet does not invite a repeat at once", async (t) => {
  t.mock.timers.enable({ apis: ["Date"], now: 0 });
  const client = { check: async () => ({ allowed: false, limit: 0, used: 0, resetAfterMs: 0 }) };
  for (const aligned of [true, false]) {
    assert.equal((await storeFor({ client, aligned }, {}).increment("k")).resetTime.getTime(), HOUR_MS);
  }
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
  assert.deepEqual(totals, [1, 2, 3, 4]);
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
    const hit = (limit) => storeFor({ ...options, aligned, prefix: "shared:" }, { limit }).increment(key);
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

test("an aligned store reports one first denial for each key and window, also beyond its table", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const check = async () => ({ allowed: false, limit: 2, used: 2, resetAfterMs: HOUR_MS - (now % HOUR_MS) });
  const store = storeFor({ client: { check } }, {});
  /** @type {(prefix: string) => Promise<number>} */
  const firsts = async (prefix) => {
    const all = await Promise.all(Array.from({ length: 10_010 }, (_, index) => store.increment(prefix + index)));
    assert.ok(all.every(({ totalHits }) => totalHits > 2));
    return all.filter(({ totalHits }) => totalHits === 3).length;
  };
  assert.equal(await firsts("a"), 10_000);
  now = HOUR_MS - 1;
  assert.equal(await firsts("a"), 0);
  now = HOUR_MS;
  assert.equal(await firsts("a"), 10_000);
  now = 3 * HOUR_MS;
  assert.equal(await firsts("b"), 10_000);
});

test("a denial stands if it cannot be counted", async () => {
  const client = {
    check: async () => ({ allowed: false, limit: 2, used: 2, resetAfterMs: HOUR_MS }),
    adjust: () => Promise.reject(new QuorateError("unavailable", "no leader")),
  };
  const store = storeFor({ client, aligned: false }, {});
  assert.deepEqual([(await store.increment("k")).totalHits, (await store.increment("k")).totalHits], [3, 4]);
});

test("the libraries and an operator's tools agree", async (t) => {
  const { url, quorate } = await startNode(t);
  const client = new Client({ url, timeoutMs: 20_000 });
  await until(() => client.check("counters-1d", "ready").catch(() => false));
  const windowMs = 24 * HOUR_MS;
  await sleep(Math.max(0, 60_000 - ((Date.now() + 60_000) % windowMs)));

  /** Serves a limiter. Returns a function that sends a key's requests, and gives their statuses and the library's figures. */
  const start = async (library, storeOptions, options) => {
    const store = new QuorateStore({ client, ...storeOptions });
    const decrement = t.mock.method(store, "decrement");
    const answer = (status) => (request, response) => response.json({ status, ...request.info });
    const settings = { windowMs, store, keyGenerator: (request) => request.path.slice(1), requestPropertyName: "info" };
    const handler = (request, response) => answer(429)(request, response.status(429));
    const base = await serve(t, express().use(library({ ...settings, handler, ...options }), answer(200)));
    return async (key, count) => {
      const seen = [];
      while (seen.length < count) {
        seen.push(await (await fetch(`${base}/${key}`)).json());
        await Promise.all(decrement.mock.calls.map((call) => call.result));
      }
      return seen;
    };
  };
  const served = (seen) => seen.filter(({ status }) => status === 200).length;

  for (const [prefix, policy, options, counts] of [
    ["default:", "counters", {}, [1, 2, 3, 4, 5]],
    ["aligned:", "counters-1d", {}, [1, 2, 3, 4, 5]],
    ["skipping:", "counters", { skipFailedRequests: true }, [1, 2, 3, 3, 3]],
  ]) {
    await t.test(`${prefix} denials show, and blocks and overrides hold`, async () => {
      const visit = await start(rateLimit, { prefix, aligned: policy !== "counters" }, { limit: 2, ...options });
      assert.deepEqual((await visit("busy", 5)).map(({ used }) => used), counts);
      const { checks, denials } = quorate("keys", "top", "--denied", "--window", "1h", "-n", "100").keys.find(({ key }) => key === `${prefix}busy`);
      // The gateway's cache may answer a repeated denial.
      assert.deepEqual([checks - denials, denials >= 1], [2, true]);

      await visit("blocked", 1);
      await client.block(policy, `${prefix}blocked`, HOUR_MS);
      assert.equal(served(await visit("blocked", 3)), 0);
      await client.unblock(policy, `${prefix}blocked`);
      assert.equal(served(await visit("blocked", 3)), 1);
      for (const [numbers, expected] of [[{ limit: 0 }, 0], [{ limit: 1 }, 1], [{ limit: 4 }, 4], [{ unlimited: true }, 6]]) {
        await client.setOverride(policy, prefix + expected, numbers);
        assert.equal(served(await visit(expected, 6)), expected);
      }
    });
  }

  await t.test("a block holds under a limit that is a function", async () => {
    const visit = await start(rateLimit, { prefix: "rl:" }, { limit: () => 2 });
    await client.block("counters", "rl:blocked", HOUR_MS);
    assert.deepEqual([served(await visit("blocked", 3)), served(await visit("free", 3))], [0, 2]);
  });

  await t.test("express-slow-down delays by the count, and a blocked key for as long as it may", async () => {
    const visit = await start(slowDown, { prefix: "slow:", aligned: true }, { delayMs: (used) => used, maxDelayMs: 9 });
    assert.deepEqual((await visit("k", 4)).map(({ delay }) => delay), [0, 2, 3, 4]);
    await client.block("counters", "slow:k", HOUR_MS);
    assert.equal((await visit("k", 1))[0].delay, 9);
  });

  await t.test("two stores give each of 2,000 concurrent hits its own count", async () => {
    const stores = [{ client }, { url, timeoutMs: 20_000 }].map((one) => storeFor({ ...one, aligned: false }, { limit: 100 }));
    const all = await Promise.all(Array.from({ length: 2000 }, (_, index) => stores[index % 2].increment("flood")));
    assert.deepEqual(all.map(({ totalHits }) => totalHits).sort((a, b) => a - b), all.map((_, index) => index + 1));
  });
});
