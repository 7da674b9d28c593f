// The client finds the leader among the URLs of nodes, and leaves one that is cut off.
"use strict";

require("./cache.js");
const assert = require("node:assert/strict");
const { once } = require("node:events");
const http = require("node:http");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");

const { Client } = require("..");

const grant = (degraded) => JSON.stringify({ allowed: true, degraded, decided_by: degraded ? "fail_open" : "cluster", limits: [] });

/** Starts three nodes, whose IDs count from 1. `calls` lists the node and the route of each request. */
async function startNodes(context, leader) {
  const nodes = { leader, cutOff: [], calls: [], urls: [] };
  for (const id of [1, 2, 3]) {
    const server = http.createServer((request, response) => {
      nodes.calls.push(`${id} ${request.url.slice("/v1/".length)}`);
      if (nodes.leader) response.setHeader("quorate-leader", nodes.leader === id ? "self" : nodes.leader);
      request.resume().on("end", () => response.end(grant(nodes.cutOff.includes(id))));
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    context.after(() => server.close().closeAllConnections());
    nodes.urls.push(`http://127.0.0.1:${server.address().port}`);
  }
  return nodes;
}

test("the client moves to the leader, and to the next one after an election", async (context) => {
  const nodes = await startNodes(context, 3);
  const client = new Client({ url: nodes.urls });
  for (const [from, to] of [[1, 3], [3, 2]]) {
    Object.assign(nodes, { leader: to, calls: [] });
    while (!nodes.calls.includes(`${to} check`) || nodes.calls.filter((call) => call.endsWith("peek")).length < 2) await client.check("api", "k");
    const peeked = [1, 2, 3].filter((id) => id !== from).map((id) => `${id} peek`);
    assert.deepEqual(nodes.calls.filter((call) => call.endsWith("peek")).sort(), peeked);
    nodes.calls.length = 0;
    await client.check("api", "k");
    assert.deepEqual(nodes.calls, [`${to} check`]);
  }
});

test("the client stays with its URL if no node leads all shards, and looks once for a leader that it lacks", async (context) => {
  for (const [leader, peeks] of [[undefined, []], [3, ["2 peek"]]]) {
    const nodes = await startNodes(context, leader);
    const client = new Client({ url: nodes.urls.slice(0, 2) });
    for (let count = 0; count < 20 || nodes.calls.length < count + peeks.length; count++) await client.check("api", "k");
    await sleep(50);
    assert.deepEqual(nodes.calls.filter((call) => call !== "1 check"), peeks);
  }
});

test("the client leaves URLs whose fallback decides for one that reaches the cluster", async (context) => {
  context.mock.method(process, "emitWarning", () => {});
  const nodes = Object.assign(await startNodes(context, undefined), { cutOff: [1, 2] });
  const client = new Client({ url: nodes.urls });
  while ((await client.check("api", "k")).degraded);
  assert.deepEqual(new Set(nodes.calls.filter((call) => call.endsWith("check"))), new Set(["1 check", "3 check"]));
});
