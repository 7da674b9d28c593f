// Refuses options that would be ignored, such as a misspelled or positional cost.
"use strict";

const CLIENT = ["url", "token", "timeoutMs", "onUnavailable", "proxyRetries", "keepDenials"];
const AMOUNTS = ["cost", "limit", "windowMs", "leave"];
const CALL = ["timeoutMs", "signal"];
const IDENTITY = ["requestId", "requestTtlMs", "retry", "idempotencyKey"];
const KEYED = [...CALL, ...IDENTITY];
const PEEK = [...CALL, "maxDelayMs", "onUnavailable"];
const CHECK = [...PEEK, ...IDENTITY, "refundable"];
const ACQUIRE = [...CALL, "waitMs", "onUnavailable", "refundable"];
const RESERVE = [...KEYED, "ttlMs", "waitMs"];
const UNSCHEDULE = [...CALL, "asOf", "idempotencyKey"];
const CHANGE = [...UNSCHEDULE, "at", "endPeriod"];

/**
 * Returns `options`. Throws unless it is an object, and each of its members is in one of `lists`.
 * @template T
 * @param {T} options
 * @param {...string[]} lists
 * @returns {T}
 */
function only(options, ...lists) {
  const names = () => lists.flat().join(", ");
  if (typeof options !== "object" || options === null) {
    throw new TypeError(`options must be an object, not ${options === null ? "null" : typeof options}; they are ${names()}`);
  }
  const unknown = Object.keys(options).find((name) => !lists.some((list) => list.includes(name)));
  if (unknown !== undefined) throw new TypeError(`unknown option ${JSON.stringify(unknown)}; the options are ${names()}`);
  return options;
}

module.exports = { ACQUIRE, AMOUNTS, CALL, CHANGE, CHECK, CLIENT, KEYED, PEEK, RESERVE, UNSCHEDULE, only };
