// Gives back the charges of calls whose callers got no grant: they were canceled, or the answer came too late.
//
// A call with an attempt number gives up, and the cluster decides whether that ends the grant. Other calls are refunded, as are
// all calls if the gateway or the cluster takes no give-ups.
//
// Invariant: only a call's own grant is refunded. Under the application's ID a replay may be the grant of another call, which
// was served, so only an answer that is no replay proves ownership. Until such a refund has ended, it holds back this client's
// repeats, which would be served on that grant.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Charge } from "./charge.js" */
/** @import { Answer, Call, Transport } from "./transport.js" */

const { tookEffect } = require("./attempt-number.js");
const { giveUpBody, isInDoubt, lacksGiveUps, refundBody } = require("./charge.js");
const { QuorateError } = require("./error.js");
const { decision } = require("./results.js");
const { Semaphore } = require("./semaphore.js");
const { Stop } = require("./stop.js");
const { within } = require("./time.js");
const { OPERATION_TIMEOUT_MS } = require("./transport.js");
const { warn } = require("./warn.js");

const REFUND_TIMEOUT_MS = 30_000;
const MAX_PENDING = 4096;
/** Leaves most connections to the calls that somebody waits for. */
const MAX_IN_FLIGHT = 16;

/**
 * @param {Charge} charge
 * @returns {string}
 */
function chargeName({ body, identity }) {
  return JSON.stringify([body.limits[0]?.key, identity.text]);
}

/**
 * @param {Charge} charge
 * @returns {Promise<Answer[]>}
 */
async function lateAnswers({ late = [] }) {
  return (await Promise.all(late)).flatMap((answer) => (answer instanceof QuorateError ? [] : [answer]));
}

/**
 * Returns the grant that `charge` has made itself under the application's ID, if any of its answers proves one.
 * @param {Charge} charge
 * @param {Api.Decision} [grant]
 * @returns {Promise<Api.Decision | undefined>}
 */
async function ownGrant(charge, grant) {
  const late = (await lateAnswers(charge)).map(decision);
  return [grant, ...late].find((one) => one?.allowed && !one.replayed && !isInDoubt(one));
}

class Refunds {
  #transport;
  #inFlight = new Semaphore(MAX_IN_FLIGHT);
  #count = 0;
  /** @type {Map<string, Promise<unknown>>} */
  #pending = new Map();
  /** Aborts when give-ups are seen to work, and is replaced when they are seen not to. */
  #fallback = new Stop();
  /** Whether they have been seen not to work. Before any answer, neither is known. */
  #lacksGiveUps = false;

  /** @param {Transport} transport */
  constructor(transport) {
    this.#transport = transport;
  }

  /** @param {boolean} areTaken Whether the latest answer has shown that the gateway and the cluster take give-ups. */
  recordGiveUps(areTaken) {
    this.#lacksGiveUps = !areTaken;
    if (areTaken) this.#fallback.abort();
    else if (this.#fallback.aborted) this.#fallback = new Stop();
  }

  /**
   * Returns whether undoing `charge` may take a refund, for which its own answer must prove that the grant is its own.
   * @param {Charge} charge
   * @returns {boolean}
   */
  needsLateAnswers({ identity, headers }) {
    if (!identity.number) return !identity.isGenerated;
    // The gateway may still send a request that stays open. In doubt, it is better closed, if that makes an old gateway refund it.
    return headers?.["quorate-refund-if-late"] ? this.#lacksGiveUps : !this.#fallback.aborted;
  }

  /**
   * Returns the unfinished refunds of earlier calls with the identity of `charge`.
   * @param {Charge} charge
   * @returns {Promise<unknown> | undefined}
   */
  pending(charge) {
    return this.#pending.size > 0 ? this.#pending.get(chargeName(charge)) : undefined;
  }

  /**
   * Gives back what `charge` was granted. It never rejects.
   * @param {Charge} charge
   * @param {Api.Decision} [grant] Absent if the outcome is unknown.
   * @returns {Promise<void>}
   */
  async undo(charge, grant) {
    if (charge.identity.isDeferred) return;
    if (this.#count >= MAX_PENDING) return this.#warn(`${MAX_PENDING} other refunds are pending`);
    const until = performance.now() + Math.min(REFUND_TIMEOUT_MS, charge.identity.longestTimeoutMs);
    const { number, numberTookEffect } = charge.identity;
    this.#count++;
    try {
      if (number && numberTookEffect !== false) await this.#giveUpOrRefund(charge, grant, until);
      else await this.#holdRepeats(charge, this.#refund(charge, grant, until));
    } catch (/** @type {any} */ error) {
      // Without a grant, these codes mean that nothing was charged.
      if (grant || !["handle_expired", "idempotency_key_reused"].includes(error?.code)) this.#warn(error);
    } finally {
      this.#count--;
    }
  }

  /**
   * Sends a refund or a release for which its caller does not wait. It never rejects.
   * @param {Omit<Call, "timeoutMs">} call
   * @returns {Promise<Answer | void>} Nothing if it has failed.
   */
  async sendInBackground(call) {
    if (this.#count >= MAX_PENDING) return this.#warn(`${MAX_PENDING} other refunds are pending`);
    this.#count++;
    try {
      return await this.#send(call, performance.now() + REFUND_TIMEOUT_MS);
    } catch (error) {
      return this.#warn(error);
    } finally {
      this.#count--;
    }
  }

  /**
   * @param {Charge} charge
   * @param {Api.Decision | undefined} grant
   * @param {number} until
   * @returns {Promise<void>}
   */
  async #giveUpOrRefund(charge, grant, until) {
    const fallback = this.#fallback;
    const undone = this.#giveUp(charge, until).then(async (isGivenUp) => {
      if (!isGivenUp) await this.#holdRepeats(charge, this.#refund(charge, grant, until));
    });
    if (!fallback.aborted) {
      // A refund may still follow, but only of a grant that is the call's own.
      const refundable = ownGrant(charge, grant).then((own) => own && undone);
      void this.#holdRepeats(charge, within(refundable, Infinity, fallback));
    }
    await undone;
  }

  /**
   * @param {Charge} charge
   * @param {number} until
   * @returns {Promise<boolean>} False if the gateway or the cluster takes no give-ups.
   */
  async #giveUp(charge, until) {
    const ignored = new AbortController();
    void lateAnswers(charge).then((answers) => answers.some((answer) => tookEffect(answer) === false) && ignored.abort());
    try {
      await this.#send({ route: "give-up", body: giveUpBody(charge), signal: ignored.signal }, until);
    } catch (error) {
      if (!lacksGiveUps(error) && !ignored.signal.aborted) throw error;
      this.recordGiveUps(false);
      return false;
    }
    this.recordGiveUps(true);
    return true;
  }

  /**
   * Makes the calls with the identity of `charge` wait until `refund` has ended.
   * @param {Charge} charge
   * @param {Promise<void>} refund
   * @returns {Promise<void>} `refund` itself.
   */
  #holdRepeats(charge, refund) {
    const name = chargeName(charge);
    const all = Promise.allSettled([refund, this.#pending.get(name)]).then(() => {
      if (this.#pending.get(name) === all) this.#pending.delete(name);
    });
    this.#pending.set(name, all);
    return refund;
  }

  /**
   * @param {Charge} charge
   * @param {Api.Decision | undefined} grant
   * @param {number} until
   * @returns {Promise<void>}
   */
  async #refund(charge, grant, until) {
    if (!charge.identity.isGenerated) {
      grant = await ownGrant(charge, grant);
      if (!grant) return;
    } else if (!grant && (charge.route === "reserve" || charge.body.refundable)) {
      // A repeat gets the handle, from a gateway of any release.
      grant = decision(await this.#send({ ...charge, unsentSignal: undefined }, until));
      if (!grant.allowed) return;
    }
    const body = grant?.handle ? { handle: grant.handle } : refundBody(charge);
    if (!body) return this.#warn("the gateway or the cluster took no request ID");
    await this.#send({ route: "refund", body }, until);
  }

  /**
   * @param {Omit<Call, "timeoutMs">} call
   * @param {number} until
   * @returns {Promise<Answer>}
   */
  async #send(call, until) {
    const leftMs = () => until - performance.now();
    while (leftMs() > 0 && (await this.#inFlight.acquire(leftMs, { signal: call.signal }))) {
      try {
        const timeoutMs = Math.max(1, Math.min(OPERATION_TIMEOUT_MS, leftMs()));
        return await this.#transport.send({ ...call, timeoutMs, isRepeatable: true, isUrgent: true });
      } catch (error) {
        if (!(error instanceof QuorateError && error.isUnavailable)) throw error;
      } finally {
        this.#inFlight.release();
      }
    }
    throw new QuorateError("deadline", "the cluster did not answer in time");
  }

  /**
   * @param {unknown} cause
   * @returns {void}
   */
  #warn(cause) {
    warn(this, "refund", `a refused or canceled call may stay charged, as its refund failed: ${cause}`);
  }
}

module.exports = { Refunds };
