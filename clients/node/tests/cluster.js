// Real processes for the tests.
"use strict";

const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const http = require("node:http");
const os = require("node:os");
const path = require("node:path");
const readline = require("node:readline");
require("./cache.js");

const BINARIES = process.env.QUORATE_BINARIES ?? path.join(__dirname, "../../../target/debug");
const PORT = Number(process.env.QUORATE_FIRST_PORT ?? 24200);

/**
 * @typedef {object} Cluster
 * @property {string} url
 * @property {(...words: string[]) => any} quorate Runs the command-line tool.
 * @property {(test: import("node:test").TestContext, settings: Record<string, string>) => Promise<string>} startGateway
 *   Runs a gateway until the test ends, and returns its URL.
 * @property {() => number} logEntries
 * @property {(key: string) => void} killLeaderOf
 * @property {() => Promise<void>} stop
 */

/**
 * Starts `quorated dev` with additional policies.
 * @param {string} policies
 * @param {number} [portOffset] Test files run at the same time, so each needs ten ports of its own.
 * @returns {Promise<Cluster>}
 */
async function startCluster(policies, portOffset = 0) {
  const port = PORT + portOffset;
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "quorate-"));
  const options = ["dev", "--data-dir", path.join(directory, "data"), "--port", `${port}`, "--http", `${port + 3}`];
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
  try {
    quorate("policy", "apply", "--yes", "-f", path.join(directory, "policies.toml"));
  } catch (error) {
    // A running cluster would keep the failed test from ending.
    dev.kill();
    throw error;
  }
  return {
    url: `http://127.0.0.1:${port + 3}`,
    quorate,
    async startGateway(test, settings) {
      const hosts = { HOST: "127.0.0.1", GRPC_HOST: "127.0.0.1", DEBUG_HOST: "127.0.0.1" };
      const ports = { PORT: `${port + 4}`, GRPC_PORT: `${port + 5}`, DEBUG_PORT: `${port + 6}` };
      const env = { ...hosts, ...ports, QUORATE_ENDPOINTS: [...pids.keys()].join(), QUORATE_GATEWAY_DEADLINE: "10s", ...settings };
      const gateway = spawn(path.join(BINARIES, "quorate-gateway"), { env, stdio: "ignore" });
      const exited = once(gateway, "exit");
      test.after(() => gateway.kill("SIGKILL") && exited);
      const url = `http://127.0.0.1:${ports.PORT}`;
      await untilServing(`${url}/healthcheck`);
      return url;
    },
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

/**
 * Waits until a GET of `url` succeeds.
 * @param {string} url
 * @returns {Promise<void>}
 */
function untilServing(url) {
  return until(() => fetch(url).then((response) => response.ok, () => false));
}

module.exports = { BINARIES, PORT, collect, serve, startCluster, until, untilServing };
