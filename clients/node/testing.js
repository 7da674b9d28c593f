// `quorate/testing`: a real cluster for an application's tests. Unlike `lib`, it needs Node's modules.
"use strict";

const { execFile, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { fileURLToPath } = require("node:url");
const { promisify } = require("node:util");
const { only } = require("./lib/options.js");
const { PolicyCache } = require("./lib/policy-cache.js");
const { within } = require("./lib/time.js");
const { baseUrl } = require("./lib/transport.js");

const START_TIMEOUT_MS = 60_000;
/** Another process can take a free port before the node does. */
const MAX_STARTS = 3;

/** @returns {Promise<number[]>} Two different ones. */
async function freePorts() {
  const servers = [net.createServer(), net.createServer()];
  await Promise.all(servers.map((server) => once(server.listen(0, "127.0.0.1"), "listening")));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports;
}

/** Returns the environment without the settings of a real cluster. */
function cleanEnvironment() {
  return Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("QUORATE")));
}

/**
 * @param {string} program
 * @returns {Promise<{ endpoint: string, url: string, stop: () => Promise<void> }>}
 */
async function startNode(program) {
  const [port, httpPort] = await freePorts();
  const url = `http://127.0.0.1:${httpPort}`;
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "quorate-test-"));
  const words = ["dev", "--nodes", "1", "--data-dir", path.join(directory, "data"), "--port", `${port}`, "--http", `${httpPort}`];
  const dev = spawn(program, words, { env: cleanEnvironment(), stdio: ["ignore", "pipe", "pipe"] });
  const kill = () => dev.kill();
  process.once("exit", kill);
  let output = "";
  dev.on("error", (error) => (output += `${error.message}; put it on the PATH, or name its directory in the option binaries`));
  const closed = new Promise((resolve) => dev.once("close", () => resolve(false)));
  const started = new Promise((resolve) => {
    for (const stream of [dev.stdout, dev.stderr]) {
      stream.setEncoding("utf8").on("data", (text) => / pid \d+/.test((output += text)) && resolve(true));
    }
  });
  const handles = [dev, dev.stdout, dev.stderr];
  async function stop() {
    for (const handle of handles) handle.ref?.();
    kill();
    await closed;
    process.off("exit", kill);
    fs.rmSync(directory, { recursive: true, force: true });
    // A later cluster on this port has other policies.
    new PolicyCache([baseUrl(url)]).remove();
  }
  if (!(await within(Promise.race([started, closed]), START_TIMEOUT_MS))) {
    await stop();
    throw new Error(`cannot start ${program} dev: ${output.trim()}`);
  }
  for (const handle of handles) handle.unref?.();
  return { endpoint: `127.0.0.1:${port}`, url, stop };
}

/** @type {typeof import("./testing.d.ts").startCluster} */
async function startCluster(options) {
  const { policies = [], binaries } = only(options, ["policies", "binaries"]);
  const files = [policies].flat().map((file) => (file instanceof URL ? fileURLToPath(file) : file));
  if (files.length === 0) throw new TypeError('startCluster needs a policy file, as in { policies: "policies.toml" }');
  const program = (name) => (binaries ? path.resolve(binaries, name) : name);
  let node;
  for (let start = 1; !node; start++) {
    node = await startNode(program("quorated")).catch((error) => (start < MAX_STARTS && /in use/i.test(error.message) ? undefined : Promise.reject(error)));
  }
  for (const [index, file] of files.entries()) {
    // The sample policies of `dev` would hide one that the application's file lacks.
    const prune = index === 0 ? ["--prune"] : [];
    const words = ["--endpoints", node.endpoint, "--timeout", "30s", "policy", "apply", "--yes", ...prune, "--file", path.resolve(file)];
    try {
      await promisify(execFile)(program("quorate"), words, { env: cleanEnvironment() });
    } catch (cause) {
      await node.stop();
      throw new Error(`cannot apply ${file}: ${cause.stderr?.trim() || cause.message}`, { cause });
    }
  }
  return { url: node.url, stop: node.stop };
}

module.exports = { startCluster };
