// Middleware for Express, with the responses of the Rust client's tower layer.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { QuorateError } = require("./error.js");
const { addressKey, bounded } = require("./keys.js");
const { only } = require("./options.js");
const { sleep } = require("./transport.js");

/** @typedef {Record<string, unknown>} Problem */

const NO_ADDRESS =
  'quorate: requests without a client address get 400; on a Unix socket, set "trust proxy" to the number of proxies';

/**
 * @param {Api.ExpressResponse} response
 * @param {Problem} problem
 * @returns {false}
 */
function reject(response, problem) {
  response.statusCode = Number(problem.status);
  response.setHeader("content-type", "application/problem+json");
  response.setHeader("cache-control", "no-store");
  if (problem.retry_after_seconds !== undefined) response.setHeader("retry-after", `${problem.retry_after_seconds}`);
  response.end(JSON.stringify(problem));
  return false;
}

/** @type {Record<"noKey" | "aboveMax" | "outage", (policy: string) => Problem>} */
const PROBLEMS = {
  noKey: (policy) => ({
    status: 400,
    title: "Bad Request",
    detail: "cannot check the rate limit: the request has no valid caller identity",
    policies: [policy],
  }),
  aboveMax: (policy) => ({
    status: 429,
    title: "Too Many Requests",
    detail: `this request costs more than the limit ${policy} lets one request cost; waiting does not help`,
    policies: [policy],
  }),
  outage: (policy) => ({
    status: 503,
    title: "Service Unavailable",
    detail: "the rate limit for this request could not be checked; try again a little later",
    policies: [policy],
    retry_after_seconds: 1,
  }),
};

/**
 * Sets the rate limit headers, unless earlier middleware has reported a tighter limit.
 * @param {Api.ExpressResponse} response
 * @param {Api.Decision} decision
 * @returns {void}
 */
function addHeaders(response, { allowed, remaining, headers }) {
  const earlier = response.getHeader("x-ratelimit-remaining") ?? response.getHeader("ratelimit-remaining");
  if (allowed && Number(earlier) <= Number(remaining)) return;
  Object.entries(headers).forEach(([name, value]) => response.setHeader(name, value));
}

/**
 * @param {Api.ExpressRequest} request
 * @returns {string | undefined}
 */
function clientAddress(request) {
  return addressKey(request.ip);
}

/** @type {typeof Api.expressMiddleware} */
function expressMiddleware(settings) {
  const { client, policy, key = clientAddress, cost = 1 } = only(settings, ["client", "policy", "key", "cost"]);
  if (!client || !policy) throw new TypeError("expressMiddleware needs the options client and policy");
  let hasWarned = false;

  /**
   * @param {Parameters<typeof key>[0]} request
   * @param {Api.ExpressResponse} response
   * @returns {Promise<boolean>} Whether the request may proceed.
   */
  async function admit(request, response) {
    const name = typeof policy === "function" ? policy(request) : policy;
    if (name === undefined) return true;
    const caller = (await key(request)) ?? "";
    if (caller === "") {
      if (key === clientAddress && !hasWarned) console.warn(NO_ADDRESS);
      hasWarned = true;
      return reject(response, PROBLEMS.noKey(name));
    }
    let decision;
    try {
      const options = { cost: typeof cost === "function" ? cost(request) : cost };
      decision = await client.check(name, typeof caller === "string" ? await bounded(caller) : caller, options);
    } catch (error) {
      if (!(error instanceof QuorateError)) throw error;
      if (error.code === "cost_above_max") return reject(response, PROBLEMS.aboveMax(name));
      if (error.isUnavailable || error.code === "full") return reject(response, PROBLEMS.outage(name));
      throw error;
    }
    addHeaders(response, decision);
    if (!decision.allowed) return reject(response, decision.problem ?? PROBLEMS.outage(name));
    if (response.locals) response.locals.quorate = decision;
    if (decision.delayMs) await sleep(decision.delayMs);
    return true;
  }

  return (request, response, next) => {
    admit(request, response).then((proceeds) => proceeds && next(), next);
  };
}

module.exports = { expressMiddleware };
