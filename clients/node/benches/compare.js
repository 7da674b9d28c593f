// Compares the client and the store for express-rate-limit with a Lua script in Redis. Each figure is the median of five
// alternating runs, after one to warm up. Arguments select among `ROWS`, and QUORATE_BENCH_SECONDS sets the length of a run.
//
// Needs redis-server, the packages that `npm ci` installs, and one more: `npm install --no-save redis@4`.
// QUORATE_BINARIES names the directory of an optimized quorated and quorate. QUORATE_BASELINE may name the directory of
// another version of this package, whose CPU per check is then compared too.
"use strict";

const { fork, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");
const express = require("express");
const { rateLimit } = require("express-rate-limit");
const { createClient } = require("redis");
const { Client, QuorateStore } = require("..");
const { startCluster } = require("../tests/cluster.js");

const ROWS = ["denials", "hits", "express-defaults", "express", "cpu"];
const DENIED_HITS = 500;
const RUN_MS = 1000 * Number(process.env.QUORATE_BENCH_SECONDS ?? 1);
const RUNS = 5;
const KEYS = 100_000;
const CALLERS = 50;
const LIMIT = 1000;
const WINDOW_MS = 3_600_000;
const REDIS_PORT = 24239;
const COUNT = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 3600) end";
const POLICIES = path.join(__dirname, "../../../deploy/adapter-policy-aligned.toml");

/** @typedef {(key: string) => Promise<unknown>} Call */

let calls = 0;

/**
 * @param {Call} call
 * @returns {Promise<number>} The calls per second of one caller.
 */
async function rate(call) {
  const [first, end] = [calls, performance.now() + RUN_MS];
  while (performance.now() < end) await call(`user-${calls++ % KEYS}`);
  return ((calls - first) * 1000) / RUN_MS;
}

/**
 * @param {Call} call
 * @returns {Promise<number>} This process's microseconds of CPU per call.
 */
async function cpu(call) {
  const [first, before] = [calls, process.cpuUsage()];
  await Promise.all(Array.from({ length: CALLERS }, () => rate(call)));
  const { user, system } = process.cpuUsage(before);
  return (user + system) / (calls - first);
}

/**
 * @param {number[]} numbers
 * @returns {number}
 */
function median(numbers) {
  return numbers.toSorted((a, b) => a - b)[numbers.length >> 1];
}

/**
 * @template T
 * @param {string} name
 * @param {(side: T) => Promise<number>} measure
 * @param {T} ours
 * @param {T} theirs
 * @returns {Promise<void>}
 */
async function compare(name, measure, ours, theirs) {
  const runs = [];
  while (runs.length <= RUNS) runs.push([await measure(ours), await measure(theirs)]);
  runs.shift();
  const [own, other] = [0, 1].map((side) => median(runs.map((run) => run[side])).toFixed(0));
  process.stdout.write(`| ${name} | ${own} | ${other} | ${median(runs.map(([a, b]) => a / b)).toFixed(3)} |\n`);
}

/**
 * @param {QuorateStore} store
 * @returns {express.RequestHandler}
 */
function limiter(store) {
  return rateLimit({ store, windowMs: WINDOW_MS, limit: LIMIT, keyGenerator: (request) => request.get("x-user"), validate: false });
}

/**
 * @param {import("node:child_process").ChildProcess} load
 * @param {QuorateStore} store
 * @returns {Promise<number>} The requests per second of an Express application.
 */
async function requestRate(load, store) {
  const server = express().get("/", limiter(store), (_, response) => response.send("hello")).listen(0, "127.0.0.1");
  try {
    await once(server, "listening");
    load.send({ port: server.address().port, connections: CALLERS, keys: KEYS, runMs: RUN_MS });
    return await new Promise((resolve, reject) => {
      load.once("message", resolve).once("exit", () => reject(new Error("the load generator has exited")));
    });
  } finally {
    load.removeAllListeners("exit");
    server.close();
  }
}

/**
 * @param {ReturnType<typeof createClient>} redis
 * @returns {Promise<object>} A store that makes one call for each hit.
 */
async function redisStore(redis) {
  const hash = await redis.scriptLoad(`${COUNT} return {n, redis.call('PTTL', KEYS[1])}`);
  return {
    async increment(key) {
      const [totalHits, leftMs] = await redis.sendCommand(["EVALSHA", hash, "1", key]);
      return { totalHits, resetTime: new Date(Date.now() + leftMs) };
    },
    decrement: (key) => redis.decr(key),
    resetKey: (key) => redis.del(key),
  };
}

/**
 * Counts the entries of all shards, including those that leaders make by themselves, after a key's first denial.
 * @param {Awaited<ReturnType<typeof startCluster>>} cluster
 * @returns {Promise<void>}
 */
async function countDenialEntries({ url, logEntries }) {
  const client = new Client({ url, timeoutMs: 5000 });
  process.stdout.write(`| limit per hour | log entries for ${DENIED_HITS} denied hits | per hit |\n|---|---|---|\n`);
  for (const [aligned, limit] of [[false, 10], [true, 10], [true, 1000]]) {
    const store = new QuorateStore({ client, aligned });
    store.init({ windowMs: WINDOW_MS, limit });
    /** @type {() => Promise<boolean>} */
    const isGranted = async () => (await store.increment(`flood-${limit}`)).totalHits <= limit;
    while (await isGranted());
    // An open escrow makes entries until it is idle.
    for (let last; last !== (last = logEntries()); ) await sleep(1000);
    await isGranted();
    let before = logEntries();
    /** @type {(name: string, send: (nth: number) => Promise<boolean>) => Promise<void>} */
    const report = async (name, send) => {
      for (let nth = 0; nth < DENIED_HITS; nth++) {
        if (await send(nth)) throw new Error("the window has ended; run it again");
      }
      const entries = logEntries() - before;
      before += entries;
      process.stdout.write(`| ${limit}, ${name} | ${entries} | ${(entries / DENIED_HITS).toFixed(3)} |\n`);
    };
    await report(aligned ? "aligned" : "defaults", isGranted);
    if (!aligned) continue;
    // The gateway's cache answers only identical checks, so each of these reaches the leader.
    await report("aligned, past the gateway's cache", async (nth) => {
      return (await client.check("counters-1h", `rl:flood-${limit}`, { limit, maxDelayMs: nth + 1 })).allowed;
    });
  }
  process.stdout.write("\n");
}

/** @returns {Promise<void>} */
async function main() {
  const rows = process.argv.length > 2 ? process.argv.slice(2) : ROWS;
  const unknown = rows.find((row) => !ROWS.includes(row));
  if (unknown !== undefined) throw new Error(`there is no row "${unknown}"; the rows are ${ROWS.join(", ")}`);
  const server = spawn("redis-server", ["--bind", "127.0.0.1", "--port", `${REDIS_PORT}`, "--save", ""], { stdio: "ignore" });
  const cluster = await startCluster(fs.readFileSync(POLICIES, "utf8"));
  const socket = net.connect(REDIS_PORT, "127.0.0.1").setNoDelay();
  const redis = createClient({ url: `redis://127.0.0.1:${REDIS_PORT}` });
  const load = fork(path.join(__dirname, "load.js"));
  try {
    await redis.connect();
    if (rows.includes("denials")) await countDenialEntries(cluster);
    const options = { url: cluster.url, timeoutMs: 5000 };
    const store = new QuorateStore(options);
    store.init({ windowMs: WINDOW_MS });
    /** @type {Call} */
    const script = (key) => {
      socket.write(`EVAL "${COUNT} return n" 1 ${key}\r\n`);
      return once(socket, "data");
    };
    process.stdout.write("| | Quorate | other | ratio |\n|---|---|---|---|\n");
    if (rows.includes("hits")) await compare("hits/s, one caller, against a bare socket to Redis", rate, (key) => store.increment(key), script);

    const theirs = await redisStore(redis);
    for (const aligned of [false, true]) {
      if (!rows.includes(aligned ? "express" : "express-defaults")) continue;
      const name = `Express requests/s, ${aligned ? "aligned" : "defaults"}, ${CALLERS} connections, against node-redis`;
      await compare(name, (side) => requestRate(load, side), new QuorateStore({ ...options, aligned }), theirs);
    }

    if (!rows.includes("cpu")) return;
    /** @type {(client: Client) => Call} */
    const check = (client) => (key) => client.check("counters-1h", key, { limit: LIMIT, onUnavailable: "throw" });
    const name = `Node's µs of CPU per check, ${CALLERS} callers`;
    await compare(`${name}, against node-redis`, cpu, check(new Client(options)), theirs.increment);
    if (process.env.QUORATE_BASELINE) {
      const baseline = require(path.resolve(process.env.QUORATE_BASELINE));
      await compare(`${name}, against the baseline`, cpu, check(new Client(options)), check(new baseline.Client(options)));
    }
  } finally {
    load.kill();
    socket.destroy();
    if (redis.isOpen) await redis.disconnect();
    server.kill();
    await cluster.stop();
  }
}

main();
