// Runs the server of the recipe "Protect an API", with the page's policies.
"use strict";

const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const { once } = require("node:events");
const { test } = require("node:test");
const { Client } = require("..");
const { PORT, serve, startCluster, untilServing } = require("./cluster.js");
const { codeBlocks, createProject } = require("./manual.js");

const PAGE = "recipes/protect-an-api.md";
const PORT_OFFSET = 20;
const SERVER_PORT = PORT + PORT_OFFSET + 9;
const SERVER_URL = `http://127.0.0.1:${SERVER_PORT}`;
const AUTH = `export function authenticate(request, response, next) {
  if (request.query.user) request.user = { id: request.query.user };
  next();
}`;

/**
 * Runs the page's server until the test ends. The test is its proxy.
 * @param {import("node:test").TestContext} context
 * @param {string} gatewayUrl
 * @param {string} [clientOptions] Source text to add to the client's options.
 * @returns {Promise<import("node:child_process").ChildProcess>}
 */
async function startServer(context, gatewayUrl, clientOptions = "") {
  const code = codeBlocks(PAGE, "js")[0].code
    .replace("10.0.0.0/8", "127.0.0.0/8")
    .replace("listen(3000)", `listen(${SERVER_PORT}, "127.0.0.1")`)
    .replace("new Client({", `$& ${clientOptions}`);
  const cwd = createProject(context, { "server.js": code, "auth.js": AUTH }, ["express"]);
  const server = spawn(process.execPath, ["server.js"], { cwd, env: { QUORATE_URL: gatewayUrl }, stdio: ["ignore", "ignore", "inherit"] });
  const exited = once(server, "exit");
  context.after(() => server.kill("SIGKILL") && exited);
  await untilServing(`${SERVER_URL}/health`);
  return server;
}

/**
 * Sends requests one by one, and counts them as "served" or under the policies that denied them.
 * @param {number} count
 * @param {string} route
 * @param {string} address Each request has its number in place of `N`.
 * @returns {Promise<Record<string, number>>}
 */
async function send(count, route, address) {
  const outcomes = {};
  for (let number = 0; number < count; number++) {
    const response = await fetch(SERVER_URL + route, { headers: { "x-forwarded-for": address.replaceAll("N", number) } });
    const outcome = response.ok ? "served" : `${response.status} ${(await response.json()).policies}`;
    outcomes[outcome] = (outcomes[outcome] ?? 0) + 1;
  }
  return outcomes;
}

test("the recipe limits users, addresses, a route and the whole API", async (context) => {
  // Limits that do not recover during the test give exact counts.
  const policies = codeBlocks(PAGE, "toml")[0].code.replace(/refill = ".*?"/g, 'refill = "1/h"').replace(/window = ".*?"/g, 'window = "1h"');
  const cluster = await startCluster(policies, PORT_OFFSET);
  context.after(() => cluster.stop());
  const url = await cluster.startGateway(context, {});
  await startServer(context, url, "timeoutMs: 20_000,");

  assert.deepEqual(await send(22, "/items?user=ann", "192.0.2.N"), { served: 20, "429 per-user": 2 });
  assert.deepEqual(await send(102, "/items", "192.0.2.N, [2001:db8::N]:5N"), { served: 100, "429 per-address": 2 });
  assert.deepEqual(await send(6, "/search?user=bob", "192.0.2.N"), { served: 5, "429 search": 1 });
  assert.deepEqual(await send(6, "/search", "2001:db8:1::N"), { served: 5, "429 search": 1 });

  cluster.quorate("override", "set", "per-user", "partner", "--unlimited");
  assert.deepEqual(await send(22, "/items?user=partner", "192.0.2.N"), { served: 22 });

  await new Client({ url, timeoutMs: 20_000 }).adjust("global", "everyone", 2000);
  assert.deepEqual(await send(1, "/items?user=carol", "192.0.2.200"), { "429 global": 1 });
  assert.deepEqual(await send(1, "/health?user=ann", "2001:db8::1"), { served: 1 });
});

test("the recipe starts and serves in an outage, and finishes its requests on SIGTERM", async (context) => {
  const gatewayUrl = await serve(context, () => server.killed || server.kill("SIGTERM"));
  const server = await startServer(context, gatewayUrl);
  const exited = once(server, "exit");
  assert.deepEqual(await send(1, "/search?user=ann", "192.0.2.7"), { served: 1 });
  assert.deepEqual(await exited, [0, null]);
});
