// A check, a reservation or a permit that has an identity, and the requests that undo it.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { QuorateError } from "./error.js" */
/** @import { Identity } from "./identity.js" */
/** @import { Answer } from "./transport.js" */

const { proxyStatuses } = require("./error.js");

/**
 * @typedef {object} Charge It is safe to send again.
 * @property {string} route
 * @property {Record<string, any>} body
 * @property {Identity} identity
 * @property {Record<string, string>} [headers]
 * @property {Promise<Answer | QuorateError>[]} [late] Collects the answers that the call has stopped waiting for.
 * @property {AbortSignal} [unsentSignal] Cancels the charge only while it cannot have been executed.
 * @property {boolean} [isResentIfLost]
 * @property {boolean} [isMiddleware] Whether middleware has made it under the application's ID.
 */

/**
 * The replays that middleware has answered with success. It is too late to give them up, so a refund undoes their whole ID.
 * @type {WeakSet<Api.Decision>}
 */
const servedReplays = new WeakSet();

/**
 * The grants that stay charged however their requests end.
 * @type {WeakSet<Api.Decision>}
 */
const keptCharges = new WeakSet();

/**
 * For a replay, the grants that its own request got from earlier limiters. If one is of the same check, the request holds it twice.
 * @type {WeakMap<Api.Decision, Api.Decision[]>}
 */
const earlierGrants = new WeakMap();

/**
 * @param {Charge} charge
 * @returns {string}
 */
function chargeName({ body, identity }) {
  return JSON.stringify([(body.limits?.[0] ?? body).key, identity.text]);
}

/**
 * Returns the body of `/v1/refund` for a check, unless it has no request ID.
 * @param {Charge} charge
 * @returns {object | undefined}
 */
function refundBody({ route, body, identity }) {
  const { members } = identity.attempt(true);
  return route === "check" && members ? { check: { ...body, ...members } } : undefined;
}

/**
 * Returns the body of `/v1/give-up` for a charge that has an attempt number.
 * @param {Charge} charge
 * @returns {object}
 */
function giveUpBody({ route, body, identity }) {
  return { attempt: identity.number?.text, [route]: { ...body, ...identity.attempt(true).members, retry: undefined } };
}

/**
 * Returns whether a call has failed in a way that an outage can explain, such as a proxy's 500.
 * @param {any} error
 * @returns {boolean}
 */
function mayBeOutage(error) {
  const status = proxyStatuses.get(error) ?? 0;
  return error?.isUnavailable === true || (status >= 500 && status !== 501);
}

/**
 * Returns whether the error of a give-up is a proxy's refusal, so that only a refund can undo the charge.
 * @param {any} error
 * @returns {boolean}
 */
function lacksGiveUps(error) {
  return error?.code === "protocol" && !mayBeOutage(error);
}

/**
 * Returns whether the cluster may have charged a call whose result does not say so.
 * @param {Api.Decision} result
 * @returns {boolean}
 */
function isInDoubt({ decidedBy, cause }) {
  return decidedBy === "local" || decidedBy === "fail_open" || Boolean(cause?.mayHaveCharged);
}

/**
 * Returns whether `result` is a denial that lacks a limit or leaves one charged. A repeat or a give-up finishes its rollback.
 * @param {Charge} charge
 * @param {Api.Decision} result
 * @returns {boolean}
 */
function mayLackRollback({ body, identity }, { allowed, degraded, limits }) {
  // Without a number, the cluster takes no give-up, and does not say when the rollback is complete.
  if (allowed || degraded || !identity.numberTookEffect) return false;
  const names = new Set(body.limits.map((/** @type {Api.Limit} */ one) => `${one.policy} ${one.key}`));
  return names.size > 1 && (limits.length < names.size || limits.some((one) => one.charged));
}

module.exports = { chargeName, earlierGrants, giveUpBody, isInDoubt, keptCharges, lacksGiveUps, mayBeOutage, mayLackRollback, refundBody, servedReplays };
