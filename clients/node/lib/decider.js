// Gets the decision for a check or a peek: from the cluster, or in an outage from the fallback.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Superseded } from "./attempt-number.js" */
/** @import { Charge } from "./charge.js" */
/** @import { Purpose } from "./identity.js" */
/** @import { Call, Transport } from "./transport.js" */

const { isInDoubt, mayLackRollback } = require("./charge.js");
const { QuorateError, withStatus } = require("./error.js");
const { Fallback, fallBack, outageChoice } = require("./fallback.js");
const { Identity, REFUND_IF_LATE } = require("./identity.js");
const { FROM_MIDDLEWARE, REFUNDED_LATER, flag } = require("./options.js");
const { Refunds } = require("./refunds.js");
const { decision } = require("./results.js");
const { within } = require("./time.js");

/** Each successor of a request ID costs its later repeats one more round trip. */
const MAX_SUCCESSORS = 64;

/**
 * Returns whether `result` replays a grant of which nothing stays charged. A refund cannot lower a total that is final, and a new
 * charge would bill that unit twice.
 * @param {Api.Decision} result
 * @returns {boolean}
 */
function isRefundedInFull({ ended, limits }) {
  return ended === "refunded" && !limits.some((one) => one.staysCharged);
}

/**
 * @param {Promise<unknown>} refund
 * @param {number} timeoutMs
 * @param {AbortSignal} [signal]
 * @returns {Promise<void>}
 */
async function untilRefunded(refund, timeoutMs, signal) {
  const hasEnded = await within(refund.then(() => true), timeoutMs, signal);
  signal?.throwIfAborted();
  if (!hasEnded) throw new QuorateError("deadline", "an earlier call with this request ID is still being refunded");
}

class Decider {
  #transport;
  #identityState;
  /**
   * The call behind each decision that has an identity.
   * @type {WeakMap<Api.Decision, Charge>}
   */
  charges = new WeakMap();

  /**
   * @param {Transport} transport
   * @param {Api.ClientOptions} options
   */
  constructor(transport, { onUnavailable, proxyRetries, keepDenials }) {
    this.#transport = transport;
    this.fallback = new Fallback(onUnavailable ?? "throw", transport.policies);
    this.#identityState = { proxyRetries: Boolean(proxyRetries), keepDenials: keepDenials ?? true };
    this.refunds = new Refunds(transport);
    this.operationTimeoutMs = transport.operationTimeoutMs;
  }

  /**
   * @param {Api.KeyedOptions} options
   * @param {Purpose} [purpose]
   * @returns {Identity}
   */
  identity(options, purpose) {
    return new Identity(this.#identityState, options, purpose);
  }

  /**
   * @param {{ limits: object[] }} body
   * @param {Api.CheckOptions} options
   * @returns {Promise<Api.Decision>}
   */
  async check(body, options) {
    const isLeftToGateway = options.refundIfLate === "gateway";
    const { policies } = this.#transport;
    // A generated ID makes the check safe to repeat, and lets the client undo it.
    const isBilled = policies.isBilled(body.limits) && !Identity.isIn(options);
    const refundIfLate = isLeftToGateway || flag(options, "refundIfLate", isBilled);
    const chargeIfRefunded = flag(options, "chargeIfRefunded", false);
    if (chargeIfRefunded && options.requestId === undefined) throw new TypeError("chargeIfRefunded needs a requestId");
    const isPlain = !options.refundable && !Identity.isIn(options);
    const isServedInOutage = options.onUnavailable === undefined ? this.fallback.alwaysAllows(body.limits) : options.onUnavailable === "allow";
    const headers = refundIfLate && !isServedInOutage ? REFUND_IF_LATE : undefined;
    // Such a check gets an ID and not a handle, as a refundable check has no fallback.
    const isRefundedLater = REFUNDED_LATER in options;
    const isResentIfLost = isPlain && !policies.mayBeBilled(body.limits);
    // An identity would keep a plain check from using leases, cached denials and early grants.
    if (isPlain && !isBilled && !isRefundedLater && (!refundIfLate || (isLeftToGateway && isServedInOutage))) {
      return this.decide({ route: "check", body, isResentIfLost }, body.limits, options);
    }
    const isMiddleware = FROM_MIDDLEWARE in options;
    /** @type {Superseded[] | undefined} */
    let supersedes;
    if (isMiddleware) supersedes = ["refunded", "lapsed"];
    else if (chargeIfRefunded) supersedes = ["refunded"];
    else if (refundIfLate) supersedes = [];
    const isDeferred = isPlain && isLeftToGateway && !isBilled && !isRefundedLater;
    let identity = this.identity(options, { isOptional: isPlain, isDeferred, isRefundedLater, supersedes });
    while (identity.position <= MAX_SUCCESSORS + 1) {
      // If a proxy drops the number, the gateway could refund a grant on which a repeat passes, unless that has `chargeIfRefunded`.
      const charge = { route: "check", body, identity, headers: chargeIfRefunded ? headers : undefined, isMiddleware, isResentIfLost };
      const result = await (refundIfLate ? this.#chargeOrUndo(charge, options) : this.charge(charge, options));
      // The caller of a plain check would take the client's own retry for a repeat of its request.
      if (isPlain) delete result?.replayed;
      if (result && !(chargeIfRefunded && isRefundedInFull(result))) return result;
      identity = await identity.successor();
    }
    const error = new QuorateError("idempotency_key_reused", `the request ID was refunded over ${MAX_SUCCESSORS} times; use a new one`);
    // The order is not at fault, and is served once its ID has expired.
    throw isMiddleware ? withStatus(error, 503) : error;
  }

  /**
   * @param {Charge} charge
   * @param {Api.PeekOptions} options
   * @returns {Promise<Api.Decision | undefined>} Undefined if the call holds nothing, and must move on to the ID's successor.
   */
  async charge(charge, options) {
    const limits = charge.body.limits.map((/** @type {object} */ one) => ("fixed" in one ? { ...one, fixed: undefined } : one));
    try {
      const result = await this.decide(charge, limits, options, this.refunds.pending(charge));
      this.charges.set(result, charge);
      const { numberTookEffect } = charge.identity;
      if (numberTookEffect !== undefined) this.refunds.recordGiveUps(numberTookEffect);
      return result;
    } catch (error) {
      if (charge.identity.number && error instanceof QuorateError && error.code === "superseded") return undefined;
      throw error;
    }
  }

  /**
   * @param {Omit<Call, "timeoutMs">} call
   * @param {object[]} limits The limits to peek at in an outage.
   * @param {Api.PeekOptions} options
   * @param {Promise<unknown>} [refund] It must finish first, or the call could replay a grant that is about to end.
   * @returns {Promise<Api.Decision>}
   */
  async decide(call, limits, options, refund) {
    const usualMs = this.#transport.checkTimeoutMs(limits);
    const { timeoutMs = usualMs, onUnavailable, signal } = options;
    const choice = onUnavailable === undefined ? undefined : outageChoice(onUnavailable);
    const leavesSilentUrl = options.timeoutMs === undefined;
    const sendNow = () => this.#transport.send(Object.assign({}, call, { timeoutMs, signal, leavesSilentUrl }));
    const send = refund ? () => untilRefunded(refund, timeoutMs, signal).then(sendNow) : sendNow;
    const probe = () => this.#transport.probe(limits);
    try {
      signal?.throwIfAborted();
      if (timeoutMs > usualMs) return decision(await send());
      return decision(await this.#transport.breaker.run(send, limits, probe, usualMs, timeoutMs === usualMs));
    } catch (error) {
      if (error instanceof QuorateError) call.identity?.coverEarlierAttempts(error);
      if (!(error instanceof QuorateError && error.isUnavailable)) throw error;
      return fallBack(choice ?? this.fallback.choose(limits, error), error);
    }
  }

  /**
   * Sends a check, and undoes it in the background if it may be charged although the caller gets no grant.
   * @param {Charge} charge
   * @param {Api.PeekOptions} options
   * @returns {Promise<Api.Decision | undefined>} As from `charge`.
   */
  async #chargeOrUndo(charge, options) {
    const { identity } = charge;
    if (this.refunds.needsLateAnswers(charge)) charge.late = [];
    try {
      const result = await this.charge(charge, options);
      // With `retry`, the doubt may be only about earlier calls, which have other numbers.
      const mayHold = !identity.number || identity.mayHaveCharged || identity.mayBeCopied;
      const isUnanswered = result && !result.allowed && isInDoubt(result) && mayHold;
      if (isUnanswered || (result && mayLackRollback(charge, result))) void this.refunds.undo(charge);
      return result;
    } catch (error) {
      const isConclusive = error instanceof QuorateError && !error.mayHaveCharged;
      if (identity.mayHaveCharged || (identity.mayBeCopied && !isConclusive)) void this.refunds.undo(charge);
      throw error;
    }
  }
}

module.exports = { Decider };
