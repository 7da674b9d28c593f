// Real processes for the tests.
"use strict";

const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const http = require("node:http");
const os = require("node:os");
const path = require("node:path");
const readline = require("node:readline");

const BINARIES = process.env.QUORATE_BINARIES ?? path.join(__dirname, "../../../target/debug");
const PORT = 24200;

/**
 * Starts `quorated dev` with additional policies.
 * @param {string} policies
 * @returns {Promise<{ url: string, logEntries: () => number, killLeaderOf: (key: string) => void, stop: () => Promise<void> }>}
 */
async function startCluster(policies) {
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "quorate-"));
  const options = ["dev", "--data-dir", path.join(directory, "data"), "--port", `${PORT}`, "--http", `${PORT + 3}`];
  const dev = spawn(path.join(BINARIES, "quorated"), options, { env: {}, stdio: ["ignore", "pipe", "inherit"] });
  /** @type {Map<string, number>} */
  const pids = new Map();
  await new Promise((resolve, reject) => {
    dev.on("error", reject).on("exit", () => reject(new Error("quorated dev has exited")));
    readline.createInterface(dev.stdout).on("line", (line) => {
      const [, address, pid] = line.match(/(127\.0\.0\.1:\d+) +pid (\d+)/) ?? [];
      if (address && pids.set(address, Number(pid)).size === 3) resolve(undefined);
    });
  });
  /** @type {(...words: string[]) => any} */
  const quorate = (...words) => {
    const flags = ["--endpoints", [...pids.keys()].join(), "--timeout", "30s", "--output", "json"];
    return JSON.parse(execFileSync(path.join(BINARIES, "quorate"), [...flags, ...words], { env: {} }).toString());
  };
  fs.writeFileSync(path.join(directory, "policies.toml"), policies);
  quorate("policy", "apply", "-f", path.join(directory, "policies.toml"));
  return {
    url: `http://127.0.0.1:${PORT + 3}`,
    logEntries() {
      const { shards } = quorate("cluster", "status");
      return shards.reduce((sum, shard) => sum + Math.max(...shard.replicas.map((replica) => replica.last_index)), 0);
    },
    killLeaderOf(key) {
      const { shard } = quorate("check", "counters", key, "--cost", "0").receipt;
      const status = quorate("cluster", "status");
      const { leader } = status.shards.find((one) => one.id === shard);
      process.kill(pids.get(status.nodes.find((node) => node.id === leader).address), "SIGKILL");
    },
    async stop() {
      dev.kill();
      await once(dev, "exit");
      fs.rmSync(directory, { recursive: true });
    },
  };
}

/**
 * Serves `handler` until the test ends, and returns its URL.
 * @param {import("node:test").TestContext} test
 * @param {http.RequestListener} handler
 * @returns {Promise<string>}
 */
async function serve(test, handler) {
  const server = http.createServer(handler).listen(0, "127.0.0.1");
  await once(server, "listening");
  test.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

/**
 * @template T
 * @param {AsyncIterable<T>} listing
 * @returns {Promise<T[]>}
 */
async function collect(listing) {
  const items = [];
  for await (const item of listing) items.push(item);
  return items;
}

/**
 * Waits until `condition` holds.
 * @param {() => unknown} condition
 * @returns {Promise<void>}
 */
async function until(condition) {
  const deadline = Date.now() + 60_000;
  while (!(await condition())) {
    if (Date.now() > deadline) throw new Error(`still false after a minute: ${condition}`);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
}

module.exports = { collect, serve, startCluster, until };
