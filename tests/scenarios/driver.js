// Makes the calls of the scenarios through the Node package. `drivers.py` describes the protocol.
"use strict";

const { createInterface } = require("node:readline");
const express = require("express");
const { Client, QuorateError, expressMiddleware } = require("../../clients/node");

const [patientUrl, defaultUrl] = process.argv.slice(2);
const client = new Client(patientUrl);
const defaultClient = new Client(defaultUrl);
/** The latest grant of each key. */
const grants = new Map();

const app = express();
for (const [name, one] of Object.entries({ patient: client, default: defaultClient })) {
  const limit = expressMiddleware({ client: one, policy: ({ params }) => params.policy, key: ({ params }) => params.key });
  app.get(`/${name}/:policy/:key`, limit, (request, response) => response.end());
}
const server = app.listen(0, "127.0.0.1", () => {
  createInterface({ input: process.stdin })
    .on("line", (line) => respond(JSON.parse(line)))
    .on("close", () => process.exit());
});
// Closing an idle connection could race with its next request.
server.keepAliveTimeout = 0;

function keep(key, decision) {
  const { allowed, degraded, used, replayed, ended, retryAfterMs, limits } = decision;
  if (allowed) grants.set(key, decision);
  return { allowed, degraded, used, replayed, ended, can_retry: retryAfterMs !== undefined, stays_charged: limits[0]?.staysCharged };
}

async function make(call, signal) {
  const { policy, key, units, refundable, wait_ms: waitMs } = call;
  const options = { timeoutMs: call.timeout_ms, signal };
  const keyed = { ...options, requestId: call.id, requestTtlMs: call.request_ttl_ms, retry: call.retry };
  const charged = { ...keyed, cost: units };
  switch (call.do) {
    case "check":
      return keep(key, await (call.defaults ? defaultClient : client).check(policy, key, { ...charged, refundable }));
    case "acquire":
      return keep(key, await client.acquire(policy, key, { ...charged, waitMs }));
    case "reserve":
      return keep(key, await client.reserve(policy, key, { ...charged, ttlMs: call.ttl_ms, waitMs, waitWithId: call.wait_with_id }));
    case "adjust":
      return client.adjust(policy, key, units, keyed);
    case "settle":
      return { changed: await client.settle(grants.get(key).handle, { [policy]: units }, options) };
    case "refund":
      return { changed: await client.refund(grants.get(key), options) };
    case "serve": {
      const path = `${call.defaults ? "default" : "patient"}/${policy}/${key}`;
      const response = await fetch(`http://127.0.0.1:${server.address().port}/${path}`);
      return { status: response.status, detail: await response.text() };
    }
    default:
      throw new Error(`unknown call ${call.do}`);
  }
}

async function respond(call) {
  let signal;
  if (call.cancel_ms !== undefined) signal = call.cancel_ms ? AbortSignal.timeout(call.cancel_ms) : AbortSignal.abort();
  const answer = await make(call, signal).catch((error) => {
    if (error === signal?.reason) return { error: "canceled" };
    if (!(error instanceof QuorateError)) return { error: error.name, detail: error.stack };
    return { error: error.isUnavailable ? "unavailable" : error.code, may_have_charged: error.mayHaveCharged, detail: error.message };
  });
  console.log(JSON.stringify({ ...answer, tag: call.tag }));
}
