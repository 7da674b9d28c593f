// Decides the limits of one request in up to three calls, of which each runs only if the earlier ones are granted:
//
//   part         limits                                           if a later part fails     after the handler
//   permit       concurrency limits                               it is released            it is released
//   counted      all others                                       it is refunded            it stays charged
//   refundable   see `refundablePart`                                                       `Ending` decides
//
// Invariant: only the refundable part is under the customer's ID, so a replay counts against all other limits.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Internals } from "./client.js" */
/** @import { Permit } from "./permits.js" */

const { ABANDON, INTERNALS } = require("./client.js");
const { withFloor } = require("./guard-slots.js");
const { stackedHeaders } = require("./headers.js");
const { FROM_MIDDLEWARE, REFUNDED_LATER } = require("./options.js");
const { RETURN_WAIT_MS } = require("./returns.js");
const { within } = require("./time.js");

const MAX_LIMITS = 16;
/** It outlasts an election. */
const HOLD_TTL_MS = 10_000;
/** @type {Api.CheckOptions} */
const LEFT_TO_GATEWAY = Object.freeze({ refundIfLate: "gateway" });

/**
 * An application's own client has neither symbol, and so holds no permits and bills nothing.
 * @typedef {Api.RefundingClient & { [INTERNALS]?: Internals, [ABANDON]?: (grant: Api.Decision) => Promise<void> | undefined }} LimiterClient
 */
/**
 * @typedef {object} Plan
 * @property {Api.Limit[]} limits
 * @property {Api.Limit[]} [guardLimits] Those of `limits` that are a guard's, and so neither billed nor refundable.
 * @property {{ requestId: string, requestTtlMs: number | undefined }} [order]
 * @property {boolean} [refundsByStatus]
 * @property {boolean} [mayUndo] Whether the caller may call `undo`. All limits must then be a guard's.
 * @property {(decision: Api.Decision) => void} [onDecision] Sees the decision of each part.
 */
/**
 * @typedef {object} Outcome
 * @property {Api.Decision} decision A grant has the limits of all parts, and is the object that refunds the refundable one.
 * @property {Permit} [permit] The caller must release it.
 * @property {{ limits: Api.Limit[], isBilled: boolean }} [refundable]
 * @property {() => void} [keep] Settles a reservation in the background.
 * @property {() => Promise<unknown>} [undo] Refunds the guard's limits. It never rejects, and returns within a second.
 */

/**
 * Adds the grant of an earlier part to `grant`, which must stay the same object for its refund.
 * @param {Api.Decision} grant
 * @param {Api.Decision} earlier
 */
function merge(grant, earlier) {
  grant.headers = { ...earlier.headers, ...stackedHeaders(grant, { getHeader: (name) => earlier.headers[name] }) };
  grant.limits = [...(grant.limits ?? []), ...(earlier.limits ?? [])];
  grant.degraded ||= earlier.degraded;
  if (earlier.delayMs) grant.delayMs = Math.max(earlier.delayMs, grant.delayMs ?? 0);
  if (earlier.remaining === undefined || earlier.remaining > (grant.remaining ?? Infinity)) return;
  const { limit, remaining, used, resetAfterMs } = earlier;
  Object.assign(grant, { limit, remaining, used, resetAfterMs });
}

/**
 * @param {Api.CheckingClient} client
 * @param {Api.Limit[]} limits
 * @param {Api.CheckOptions} options
 * @returns {Promise<Api.Decision>}
 */
function check(client, limits, options) {
  if (limits.length !== 1) return client.checkAll(limits, options);
  const [{ policy, key, ...amounts }] = limits;
  return client.check(policy, key, { ...amounts, ...options });
}

/**
 * @param {Plan["order"]} order
 * @returns {Api.CheckOptions & { [FROM_MIDDLEWARE]?: true, [REFUNDED_LATER]?: true }}
 */
function refundableOptions(order) {
  if (!order) return { refundIfLate: "gateway", [REFUNDED_LATER]: true };
  return { refundIfLate: "gateway", ...order, chargeIfRefunded: true, [FROM_MIDDLEWARE]: true };
}

/**
 * Chooses the limits that the request's ending may give back: the billed ones, or else the quotas of an order. Otherwise it
 * chooses all or none of the limiter's own, without the order's ID.
 * @param {LimiterClient} client
 * @param {Api.Limit[]} limits
 * @param {Plan} plan
 * @returns {{ limits: Api.Limit[], isBilled: boolean, order?: Plan["order"] }}
 */
function refundablePart(client, limits, { guardLimits = [], order, refundsByStatus }) {
  const policies = client[INTERNALS]?.policies;
  const own = limits.filter((limit) => !guardLimits.includes(limit));
  const billed = own.filter((limit) => policies?.isBilled([limit]));
  if (billed.length > 0) return { limits: billed, isBilled: true, order };
  const quotas = order ? own.filter(({ policy }) => policies?.mayBeQuota(policy) ?? true) : [];
  if (quotas.length > 0) return { limits: quotas, isBilled: false, order };
  return { limits: order || refundsByStatus || limits.length > MAX_LIMITS ? own : [], isBilled: false };
}

/**
 * @param {LimiterClient} client
 * @param {Api.Decision} grant
 * @returns {Promise<unknown>} It never rejects.
 */
function giveBack(client, grant) {
  // In an outage, every refusal would wait in vain.
  return within(Promise.resolve(client[ABANDON]?.(grant)), grant.degraded ? 0 : RETURN_WAIT_MS);
}

/**
 * @param {LimiterClient} client
 * @param {Api.Limit[]} limits Those of `plan` that are in no permit.
 * @param {Plan} plan
 * @returns {Promise<Outcome>}
 */
async function checkParts(client, limits, plan) {
  const { guardLimits = [], mayUndo, onDecision } = plan;
  const { order, ...refundable } = refundablePart(client, limits, plan);
  const counted = limits.filter((limit) => !refundable.limits.includes(limit));
  const parts = [counted, refundable.limits].filter((part) => part.length > 0);

  /** @type {Api.Decision[]} */
  const grants = [];
  try {
    for (const part of parts) {
      const isRefundable = part === refundable.limits;
      if (isRefundable) await client[INTERNALS]?.returns.of(part);
      // With `true`, the check gets a short-lived ID of the client's own, by which it can be refunded.
      const refundIfLate = mayUndo || parts.length > 1 ? true : "gateway";
      const decision = await check(client, part, isRefundable ? refundableOptions(order) : { refundIfLate });
      onDecision?.(decision);
      if (!decision.allowed) return { decision };
      grants.push(decision);
    }
  } finally {
    if (grants.length < parts.length) await Promise.all(grants.map((grant) => giveBack(client, grant)));
  }

  const last = grants[grants.length - 1];
  const isRefundable = refundable.limits.length > 0;
  // A handler cannot refund a copy.
  const decision = isRefundable || guardLimits.length === 0 ? last : { ...last };
  for (const earlier of grants.slice(0, -1)) merge(decision, earlier);
  /** @type {Outcome} */
  const outcome = { decision };
  if (isRefundable) outcome.refundable = refundable;
  if (mayUndo) outcome.undo = () => giveBack(client, last);
  return outcome;
}

/**
 * @param {LimiterClient} client It must have probed the policies.
 * @param {Plan} plan
 * @returns {Promise<Outcome>}
 */
function checkRequest(client, plan) {
  const { limits, order, refundsByStatus, mayUndo } = plan;
  const isPlain = !order && !refundsByStatus && !mayUndo && limits.length <= MAX_LIMITS && client[INTERNALS]?.policies.arePlain(limits);
  if (!isPlain) return checkWithPermit(client, plan);
  // Most requests have only the counted part.
  return check(client, limits, LEFT_TO_GATEWAY).then((decision) => {
    plan.onDecision?.(decision);
    // A handler cannot refund a copy.
    return { decision: plan.guardLimits?.length ? { ...decision } : decision };
  });
}

/**
 * @param {LimiterClient} client
 * @param {Plan} plan
 * @returns {Promise<Outcome>}
 */
async function checkWithPermit(client, plan) {
  const { limits } = plan;
  const internals = client[INTERNALS];
  const held = limits.filter(({ policy }) => internals?.policies.hasPermits(policy));
  const permit = held.length > 0 ? await internals?.permits.take(held) : undefined;
  if (!permit) return checkParts(client, limits, plan);
  plan.onDecision?.(permit.decision);
  if (!permit.decision.allowed) return { decision: permit.decision };
  if (held.length === limits.length) return { decision: permit.decision, permit };
  let outcome;
  try {
    outcome = await checkParts(client, limits.filter((limit) => !held.includes(limit)), plan);
  } finally {
    if (!outcome?.decision.allowed) permit.release();
  }
  if (!outcome.decision.allowed) return outcome;
  merge(outcome.decision, permit.decision);
  return { ...outcome, permit };
}

/**
 * Reserves the units of a guard's request, because a refund of a check would lose a token bucket's refill since the charge. It leaves
 * those of the margin, so that requests which a later limiter is about to deny neither get a colleague refused nor start a block.
 * @param {any} client A `Client`.
 * @param {Api.Limit[]} limits
 * @returns {Promise<Outcome | undefined>} Undefined if only a check can decide, as in an outage.
 */
async function hold(client, limits) {
  const { policies, peek } = client[INTERNALS];
  if (limits.some(({ policy }) => policies.isPaced(policy))) return undefined;
  // A reservation has no fallback, and a peek that is denied saves it. The slot has peeked only if it is low, before its wait, and without the floor.
  const held = limits.map(withFloor);
  const seen = await peek(held);
  if (seen.degraded) return undefined;
  if (!seen.allowed) return seen.limits?.some((/** @type {any} */ one) => one.reason === "floor") ? { decision: seen } : undefined;
  const { handle, ...decision } = await client.reserveAll(held, { ttlMs: HOLD_TTL_MS });
  const ignore = () => {};
  // A reservation that is not corrected stays charged.
  const keep = () => void client.settle(handle, limits.map(({ cost = 1 }) => cost)).catch(ignore);
  return { decision, keep, undo: () => within(client.refund(handle).catch(ignore), RETURN_WAIT_MS) };
}

module.exports = { check, checkRequest, hold };
