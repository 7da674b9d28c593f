// The client's own fallback, `onUnavailable`.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { QuorateError } from "./error.js" */

const { fromGateway } = require("./error.js");

const OUTAGE_RETRY_AFTER_SECONDS = 1;

/** @typedef {Api.OnUnavailable | Map<string, Api.OnUnavailable>} Fallback One choice for all policies, or one for each. */

/**
 * @param {unknown} choice
 * @returns {Api.OnUnavailable}
 */
function outageChoice(choice) {
  if (choice === "throw" || choice === "allow" || choice === "deny") return choice;
  throw new TypeError(`onUnavailable must be "throw", "allow" or "deny", not ${JSON.stringify(choice)}`);
}

/**
 * @param {unknown} option The client's `onUnavailable`.
 * @returns {Fallback}
 */
function parseFallback(option) {
  if (Object.prototype.toString.call(option) !== "[object Object]") return outageChoice(option);
  return new Map(Object.entries(/** @type {object} */ (option)).map(([policy, choice]) => [policy, outageChoice(choice)]));
}

/**
 * @param {Fallback} fallback
 * @param {readonly { policy?: string }[]} limits
 * @param {QuorateError} cause
 * @returns {Api.OnUnavailable}
 */
function choose(fallback, limits, cause) {
  if (typeof fallback === "string") return fallback;
  if (fromGateway.has(cause)) return "throw";
  const choices = limits.map(({ policy = "" }) => fallback.get(policy) ?? "throw");
  if (choices.length === 0 || choices.includes("throw")) return "throw";
  return choices.includes("deny") ? "deny" : "allow";
}

/**
 * Returns the decision that replaces the outage `cause`, or throws that.
 * @param {Fallback} fallback
 * @param {readonly { policy?: string }[]} limits
 * @param {QuorateError} cause
 * @returns {Api.Decision}
 */
function fallBack(fallback, limits, cause) {
  const choice = choose(fallback, limits, cause);
  if (choice === "throw") throw cause;
  /** @type {Api.Decision} */
  const result = { allowed: choice === "allow", degraded: true, decidedBy: "on_unavailable", limits: [], headers: {}, cause };
  if (result.allowed) return result;
  const seconds = OUTAGE_RETRY_AFTER_SECONDS;
  return { ...result, retryAfterMs: seconds * 1000, headers: { "retry-after": String(seconds) } };
}

module.exports = { fallBack, outageChoice, parseFallback };
