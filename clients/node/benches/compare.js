// Compares one caller of the store for express-rate-limit with one of a Lua script in Redis, over a bare socket.
//
// Needs redis-server. QUORATE_BINARIES names the directory of an optimized quorated and quorate.
"use strict";

const { spawn } = require("node:child_process");
const { once } = require("node:events");
const net = require("node:net");
const { QuorateStore } = require("..");
const { startCluster } = require("../tests/cluster.js");

const RUN_MS = 1000;
const RUNS = 5;
const KEYS = 100_000;
const REDIS_PORT = 24239;
const SCRIPT = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 3600) end return n";

let calls = 0;

/**
 * @param {(key: string) => Promise<unknown>} call
 * @returns {Promise<number>} The calls per second.
 */
async function rate(call) {
  const [first, end] = [calls, performance.now() + RUN_MS];
  while (performance.now() < end) await call(`user-${calls++ % KEYS}`);
  return ((calls - first) * 1000) / RUN_MS;
}

/**
 * @param {number[]} numbers
 * @returns {number}
 */
function median(numbers) {
  return numbers.toSorted((a, b) => a - b)[numbers.length >> 1];
}

/** @returns {Promise<void>} */
async function main() {
  const redis = spawn("redis-server", ["--bind", "127.0.0.1", "--port", `${REDIS_PORT}`, "--save", ""], { stdio: "ignore" });
  const cluster = await startCluster('policy = [{ name = "unused", algorithm = "concurrency", limit = 1, ttl = "1m" }]');
  const socket = net.connect(REDIS_PORT, "127.0.0.1").setNoDelay();
  try {
    const store = new QuorateStore({ url: cluster.url, timeoutMs: 5000 });
    store.init({ windowMs: 3_600_000 });
    /** @type {(key: string) => Promise<unknown>} */
    const script = (key) => {
      socket.write(`EVAL "${SCRIPT}" 1 ${key}\r\n`);
      return once(socket, "data");
    };
    const runs = [];
    while (runs.length < RUNS) runs.push([await rate((key) => store.increment(key)), await rate(script)]);
    const [own, other] = [0, 1].map((side) => median(runs.map((run) => run[side])));
    process.stdout.write(`| ${own} | ${other} | ${median(runs.map(([a, b]) => a / b)).toFixed(2)} |\n`);
  } finally {
    socket.destroy();
    redis.kill();
    await cluster.stop();
  }
}

main();
