// Turns the arguments of calls into the members of request bodies.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { AMOUNTS, only } = require("./options.js");

/**
 * @param {unknown} key
 * @returns {string}
 */
function keyText(key) {
  // Anything else, such as `undefined` for a missing user, would put many callers on one key.
  if (typeof key === "string" || typeof key === "bigint" || Number.isFinite(key)) return String(key);
  throw new TypeError(`a key must be a string or a number, not ${key === null ? "null" : typeof key}`);
}

/**
 * @param {Api.Limit} one
 * @returns {object}
 */
function limitBody(one) {
  const { policy, key, cost, limit, windowMs, leave } = only(one, ["policy", "key"], AMOUNTS);
  return { policy, key: keyText(key), cost, limit, window_ms: windowMs, leave };
}

/**
 * @param {Api.ReservedLimit} one
 * @returns {object}
 */
function reservedBody(one) {
  const { fixed, ...limit } = only(one, ["policy", "key", "fixed"], AMOUNTS);
  return { ...limitBody(limit), fixed };
}

/**
 * @param {Api.Actual} actual
 * @returns {Api.Actual}
 */
function amountsBody(actual) {
  if (typeof actual !== "object" || actual === null || Array.isArray(actual)) return actual;
  // JSON would drop an undefined amount, and turn NaN into null.
  for (const [policy, amount] of Object.entries(actual)) {
    if (amount === undefined || Number.isNaN(amount)) throw new TypeError(`the amount of ${policy} is ${amount}`);
  }
  return actual;
}

/**
 * Divides the options of a call about one key into its limit and the others, which must be among `names`.
 * @template {Api.Amounts} T
 * @param {string} policy
 * @param {Api.Key} key
 * @param {T} options
 * @param {string[]} names
 * @returns {[Api.Limit, Omit<T, keyof Api.Amounts>]}
 */
function single(policy, key, options, names) {
  const { cost, limit, windowMs, leave, ...others } = only(options, AMOUNTS, names);
  return [{ policy, key, cost, limit, windowMs, leave }, others];
}

/**
 * Returns the duration of a block in whole milliseconds.
 * @param {unknown} durationMs
 * @returns {number}
 */
function blockDuration(durationMs) {
  if (typeof durationMs === "number") return Math.ceil(durationMs);
  const advice = "pass a number of milliseconds, and read a Retry-After header with parseRetryAfter";
  // The text of a Retry-After header would make a block a thousand times too short.
  throw new TypeError(`the duration of a block is ${durationMs === null ? "null" : `of type ${typeof durationMs}`}; ${advice}`);
}

/**
 * @param {Api.LotOptions | undefined} options
 * @returns {string}
 */
function lotId(options) {
  if (typeof options?.id === "string") return options.id;
  throw new TypeError('the last argument needs the ID of the lot as a string, as in { id: "payment-81" }');
}

/**
 * @param {Api.OverrideOptions} options
 * @returns {object}
 */
function overrideBody({ limit, windowMs, anchor, capacity, refill, queue, rate, unlimited, ttlMs, reason }) {
  return { limit, window_ms: windowMs, anchor, capacity, refill, queue, rate, unlimited, ttl_ms: ttlMs, reason };
}

module.exports = { amountsBody, blockDuration, keyText, limitBody, lotId, overrideBody, reservedBody, single };
