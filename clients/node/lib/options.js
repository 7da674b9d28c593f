// Refuses options that would be ignored, such as a misspelled or positional cost.
"use strict";

const CLIENT = ["url", "token", "timeoutMs", "onUnavailable", "onDecision", "proxyRetries", "keepDenials", "maxConnections", "batch", "nodeHttp"];
const AMOUNTS = ["cost", "limit", "windowMs", "leave"];
const CALL = ["timeoutMs", "signal"];
const REQUEST_ID = ["requestId", "requestTtlMs", "retry"];
const IDENTITY = [...REQUEST_ID, "idempotencyKey"];
const KEYED = [...CALL, ...IDENTITY];
const PEEK = [...CALL, "maxDelayMs", "onUnavailable"];
const CHECK = [...PEEK, ...IDENTITY, "refundable", "refundIfLate", "chargeIfRefunded"];
const WAIT = ["waitMs", "waitForSettlements"];
const ACQUIRE = [...CALL, ...REQUEST_ID, ...WAIT, "onUnavailable", "refundable"];
const RESERVE = [...KEYED, ...WAIT, "ttlMs", "waitWithId"];
const NAMED = [...CALL, "idempotencyKey"];
const OVERRIDE = ["limit", "windowMs", "anchor", "capacity", "refill", "queue", "rate", "unlimited", "ttlMs", "reason"];
const UNSCHEDULE = [...NAMED, "asOf"];
const CHANGE = [...UNSCHEDULE, "at", "endPeriod"];
/** Marks the options of a check that middleware makes under the application's request ID. */
const FROM_MIDDLEWARE = Symbol("fromMiddleware");
/** Marks the options of a check that middleware may refund after its handler, and that has no request ID. */
const REFUNDED_LATER = Symbol("refundedLater");

/** @type {(value: unknown) => boolean} */
const isObject = (value) => typeof value === "object" && value !== null;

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

/**
 * Returns the option `name`, or `otherwise` if it is absent. Throws unless it is a boolean.
 * @template T
 * @param {T} options
 * @param {keyof T & string} name
 * @param {boolean} otherwise
 * @returns {boolean}
 */
function flag(options, name, otherwise) {
  const value = options[name] ?? otherwise;
  if (typeof value !== "boolean") throw new TypeError(`${name} must be a boolean, not ${typeof value}`);
  return value;
}

module.exports = { ACQUIRE, AMOUNTS, CALL, CHANGE, CHECK, CLIENT, FROM_MIDDLEWARE, KEYED, NAMED, OVERRIDE, PEEK, REFUNDED_LATER, RESERVE, UNSCHEDULE, flag, isObject, only };
