// Decides the limits of one request. Its concurrency limits become a permit that ends with the response.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Permit, Permits } from "./permits.js" */

const { PERMITS } = require("./client.js");
const { Connection } = require("./connection.js");
const { stackedHeaders } = require("./headers.js");

/**
 * Adds a granted permit to the grant of the other limits, which must stay the same object for its refund.
 * @param {Api.Decision} grant
 * @param {Api.Decision} permit
 */
function merge(grant, permit) {
  grant.headers = { ...permit.headers, ...stackedHeaders(grant, { getHeader: (name) => permit.headers[name] }) };
  grant.limits.push(...permit.limits);
  grant.degraded ||= permit.degraded;
  if ((permit.remaining ?? Infinity) > (grant.remaining ?? Infinity) || permit.remaining === undefined) return;
  const { limit, remaining, used, resetAfterMs } = permit;
  Object.assign(grant, { limit, remaining, used, resetAfterMs });
}

/**
 * Takes the permit first, as a release leaves nothing charged if `check` then denies the request.
 * @param {Api.CheckingClient & { [PERMITS]?: Permits }} client An application's own client holds no permits.
 * @param {Api.Limit[]} limits
 * @param {(limits: Api.Limit[]) => Promise<Api.Decision>} check
 * @returns {Promise<{ decision: Api.Decision, permit?: Permit }>} The caller must release the permit.
 */
async function checkWithPermit(client, limits, check) {
  const permits = client[PERMITS];
  const held = permits ? await permits.select(limits) : [];
  const permit = held.length > 0 ? await permits?.take(held) : undefined;
  if (!permit) return { decision: await check(limits) };
  if (!permit.decision.allowed) return { decision: permit.decision };
  if (held.length === limits.length) return { decision: permit.decision, permit };
  let decision;
  try {
    decision = await check(limits.filter((limit) => !held.includes(limit)));
  } finally {
    if (!decision?.allowed) permit.release();
  }
  if (!decision.allowed) return { decision };
  merge(decision, permit.decision);
  return { decision, permit };
}

/**
 * @param {Permit} permit
 * @param {unknown} request
 * @param {any} response That of `node:http` or `node:http2`.
 * @returns {void}
 */
function releaseAtEnd(permit, request, response) {
  const connection = new Connection(request, response);
  // A pipelined response that waits for its turn gets no event if the connection closes.
  const hasEnded = () => connection.isClosed || response.writableFinished === true;
  if (hasEnded()) return permit.release();
  permit.keep(hasEnded);
  response.once("finish", permit.release);
  response.once("close", permit.release);
}

module.exports = { checkWithPermit, releaseAtEnd };
