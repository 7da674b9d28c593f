// Makes the calls of the scenarios through the Node package. `drivers.py` describes the protocol.
"use strict";

const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const express = require("express");
const { Client, QuorateError, expressMiddleware } = require("../../clients/node");

const [patientUrl, defaultUrl] = process.argv.slice(2);
const client = new Client(patientUrl);
const defaultClient = new Client(defaultUrl);
/** The latest grant of each key. */
const grants = new Map();

const app = express();
app.get("/", limit, handle);
const server = app.listen(0, "127.0.0.1", () => {
  createInterface({ input: process.stdin })
    .on("line", (line) => respond(JSON.parse(line)))
    .on("close", () => process.exit());
});
// Closing an idle connection could race with its next request.
server.keepAliveTimeout = 0;

function clientOf(call) {
  return call.defaults ? defaultClient : client;
}

/** The call is in a header, because a repeat must have the same target. */
const callOf = (request) => JSON.parse(decodeURIComponent(request.get("call")));

/** Runs the middleware that the request's call describes. */
function limit(request, response, next) {
  const call = callOf(request);
  const limits = [call, ...(call.also ?? [])].map(({ policy, key }) => ({ policy, key: () => key }));
  expressMiddleware({ client: clientOf(call), limits, requestId: () => call.id })(request, response, next);
}

async function handle(request, response) {
  const call = callOf(request);
  const report = (isServed) => console.log(JSON.stringify({ tag: call.tag, handler_serves: isServed }));
  report(true);
  if (call.work_ms) await sleep(call.work_ms);
  if (call.fails) {
    report(false);
    response.status(502);
    await clientOf(call).refund(response.locals.quorate).catch(console.error);
  }
  response.end();
}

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
      return keep(key, await clientOf(call).check(policy, key, { ...charged, refundable }));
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
      const headers = { call: encodeURIComponent(JSON.stringify(call)) };
      const response = await fetch(`http://127.0.0.1:${server.address().port}/`, { headers, signal });
      return { status: response.status, retry_after: response.headers.get("retry-after"), detail: await response.text() };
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
