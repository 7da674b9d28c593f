// Middleware for Express, with the responses of the Rust client's tower layer.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { QuorateError } = require("./error.js");
const { addressKey, bounded } = require("./keys.js");
const { flag, only } = require("./options.js");
const { sleep } = require("./time.js");

/** @typedef {Record<string, unknown>} Problem */

const RULE = ["policy", "key", "cost"];
const LONGEST_REQUEST_ID_BYTES = 255;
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

/** @type {Record<"noKey" | "aboveMax" | "outage", (policies: string[]) => Problem>} */
const PROBLEMS = {
  noKey: (policies) => ({
    status: 400,
    title: "Bad Request",
    detail: "cannot check the rate limit: the request has no valid caller identity",
    policies,
  }),
  aboveMax: (policies) => ({
    status: 429,
    title: "Too Many Requests",
    detail: `this request costs more than the limit ${policies.join(" or ")} lets one request cost; waiting does not help`,
    policies,
  }),
  outage: (policies) => ({
    status: 503,
    title: "Service Unavailable",
    detail: "the rate limit for this request could not be checked; try again a little later",
    policies,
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

/**
 * Returns the limits of the middleware. Its own `key` and `cost` are their defaults.
 * @template {Api.ExpressRequest} Request
 * @param {Api.MiddlewareOptions<Request> | Api.SeveralLimitsOptions<Request>} settings
 * @returns {Required<Api.MiddlewareLimit<Request>>[]}
 */
function rulesOf({ client, policy, limits, key = clientAddress, cost = 1 }) {
  if (policy && limits) throw new TypeError("expressMiddleware takes either policy or limits");
  const rules = policy ? [{ policy }] : limits;
  if (!client || !Array.isArray(rules) || rules.length === 0 || !rules.every((rule) => only(rule, RULE).policy)) {
    throw new TypeError("expressMiddleware needs the options client and policy, or limits that each have a policy");
  }
  return rules.map((rule) => ({ policy: rule.policy, key: rule.key ?? key, cost: rule.cost ?? cost }));
}

/** @type {typeof Api.expressMiddleware} */
function expressMiddleware(settings) {
  const { client, requestId, requestTtlMs } = only(settings, RULE, ["client", "limits", "requestId", "requestTtlMs", "refundIfLate"]);
  const rules = rulesOf(settings);
  const refundIfLate = (settings.refundIfLate ?? "gateway") === "gateway" ? "gateway" : flag(settings, "refundIfLate", true);
  // One ID for all requests would serve all but the first for free.
  if (requestId !== undefined && typeof requestId !== "function") throw new TypeError("requestId must be a function of the request");
  if (requestTtlMs !== undefined && !requestId) throw new TypeError("requestTtlMs needs a requestId");
  let hasWarned = false;

  /** @typedef {Parameters<NonNullable<typeof requestId>>[0]} Request */

  /**
   * @param {Request} request
   * @param {Api.Limit[]} limits
   * @returns {Promise<Api.Decision>}
   */
  async function check(request, limits) {
    /** @type {Api.CheckOptions} */
    const options = { refundIfLate };
    const id = (await requestId?.(request)) ?? "";
    if (id !== "") {
      options.requestId = typeof id === "string" ? await bounded(id, LONGEST_REQUEST_ID_BYTES) : id;
      options.requestTtlMs = requestTtlMs;
      options.chargeIfRefunded = true;
    }
    const [{ policy, key, cost }] = limits;
    return limits.length === 1 ? client.check(policy, key, { cost, ...options }) : client.checkAll(limits, options);
  }

  /**
   * @param {Request} request
   * @param {Api.ExpressResponse} response
   * @returns {Promise<boolean>} Whether the request may proceed.
   */
  async function admit(request, response) {
    const limits = [];
    for (const { policy, key, cost } of rules) {
      const name = typeof policy === "function" ? policy(request) : policy;
      if (name === undefined) continue;
      const caller = (await key(request)) ?? "";
      if (caller === "") {
        if (key === clientAddress && !hasWarned) console.warn(NO_ADDRESS);
        hasWarned ||= key === clientAddress;
        return reject(response, PROBLEMS.noKey([name]));
      }
      const units = typeof cost === "function" ? cost(request) : cost;
      limits.push({ policy: name, key: typeof caller === "string" ? await bounded(caller) : caller, cost: units });
    }
    if (limits.length === 0) return true;
    const names = limits.map((one) => one.policy);
    let decision;
    try {
      decision = await check(request, limits);
    } catch (error) {
      if (!(error instanceof QuorateError)) throw error;
      if (error.code === "cost_above_max") return reject(response, PROBLEMS.aboveMax(names));
      if (error.isUnavailable || ["full", "queue_full"].includes(error.code)) return reject(response, PROBLEMS.outage(names));
      throw error;
    }
    addHeaders(response, decision);
    if (!decision.allowed) return reject(response, decision.problem ?? PROBLEMS.outage(names));
    if (response.locals) response.locals.quorate = decision;
    if (decision.delayMs) await sleep(decision.delayMs);
    return true;
  }

  return (request, response, next) => {
    admit(request, response).then((proceeds) => proceeds && next(), next);
  };
}

module.exports = { expressMiddleware };
