// When a refund by ID replaces a give-up that keeps failing. A give-up is tried for 5 s under the shortest TTL.
"use strict";

const assert = require("node:assert/strict");
const { json } = require("node:stream/consumers");
const { describe, test } = require("node:test");
const { Client, requestLimiter } = require("..");
const { ABANDON } = require("../lib/client.js");
const { serve } = require("./cluster.js");

const GRANT = { allowed: true, degraded: false, decided_by: "cluster", limits: [] };
const reply = (status, body) => (response) => response.writeHead(status).end(JSON.stringify(body));
const proxy = (status) => reply(status, "no server is available");
const UNAVAILABLE = reply(503, { code: "unavailable", detail: "no leader", may_have_charged: true });

/** Gives up a grant behind a proxy, whose `routes` replace a working gateway's. Returns the IDs that were refunded. */
async function refundedBehind(context, routes, isReplay = false) {
  const refunded = [];
  const seen = new Set();
  const url = await serve(context, async (request, response) => {
    const route = request.url.replace("/v1/", "");
    const body = await json(request);
    // Middleware first peeks to learn its policy.
    if (route === "peek" && !seen.has("check")) return reply(200, GRANT)(response);
    seen.add(route);
    if (routes[route]) return routes[route](response, seen);
    if (route === "refund") refunded.push(body.check.request_id);
    response.setHeader("quorate-attempt", "1").setHeader("idempotent-replayed", `${isReplay}`);
    return reply(200, { ...GRANT, changed: 1 })(response);
  });
  const client = new Client({ url, batch: false, timeoutMs: 4000 });
  const { decision } = await requestLimiter({ client, policy: "p", key: () => "k", requestId: () => "order", requestTtlMs: 10_000 })({ method: "GET" });
  await client[ABANDON](decision);
  return refunded.map((id) => (id === decision.requestId ? "order" : id));
}

describe("a give-up that keeps failing", { concurrency: true }, () => {
  for (const status of [502, 503]) {
    test(`becomes a refund if a proxy answers only it with ${status}`, async (context) => {
      assert.deepEqual(await refundedBehind(context, { "give-up": proxy(status) }), ["order"]);
    });
  }

  const recovering = (response, seen) => (seen.has("peek") ? reply(200, { changed: 0 }) : proxy(503))(response);
  for (const [name, routes, isReplay] of [
    ["for a replay", { "give-up": proxy(503) }, true],
    ["while the proxy reaches no gateway", { "give-up": proxy(503), peek: proxy(503) }],
    ["while the proxy answers every call with 500", { "give-up": proxy(500), peek: proxy(500) }],
    ["while a fallback answers peeks", { "give-up": proxy(503), peek: reply(200, { ...GRANT, degraded: true }) }],
    ["if the gateway itself refuses it", { "give-up": UNAVAILABLE }],
    ["if the cluster answers peeks, but commits nothing", { "give-up": () => {} }],
    ["if an outage ends just before the peek", { "give-up": recovering }],
  ]) {
    test(`becomes no refund ${name}`, async (context) => {
      assert.deepEqual(await refundedBehind(context, routes, isReplay), []);
    });
  }
});
