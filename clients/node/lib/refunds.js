// Gives back the charges of calls whose callers got no grant: they were canceled, or the answer came too late.
//
// A call with an attempt number gives up, and the cluster decides whether that ends the grant. Other calls are refunded, as are
// all calls if a proxy does not forward give-ups or attempt numbers.
//
// Invariant: only a call's own grant is refunded. Under the application's ID a replay may be the grant of another call, which
// was served, so only an answer that is no replay proves ownership. Until such a refund has ended, it holds back this client's
// repeats, which would be served on that grant.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Charge } from "./charge.js" */
/** @import { Answer, Call, Transport } from "./transport.js" */

const { tookEffect } = require("./attempt-number.js");
const { chargeName, giveUpBody, isInDoubt, lacksGiveUps, mayBeOutage, refundBody } = require("./charge.js");
const { QuorateError, fromGateway } = require("./error.js");
const { GiveUpRoute } = require("./give-up-route.js");
const { warnOfCharge, warnOfLostRefund } = require("./lost-refund.js");
const { decision } = require("./results.js");
const { Semaphore } = require("./semaphore.js");
const { Stop } = require("./stop.js");
const { sleep, within } = require("./time.js");
const { OPERATION_TIMEOUT_MS } = require("./transport.js");

const REFUND_TIMEOUT_MS = 30_000;
/** The first test of the route follows a give-up's first timeout, and a peek. */
const FIRST_TEST_WITHIN_MS = 2 * OPERATION_TIMEOUT_MS;
/** The pause after an error that the transport does not retry. */
const RETRY_PAUSE_MS = 1000;
const NO_ROUTE = "give-ups fail while peeks are answered; until your proxy forwards /v1/give-up, orders are refunded by their IDs, even if a repeat was served";
const MAX_PENDING = 4096;
/** Leaves most connections to the calls that somebody waits for. */
const MAX_IN_FLIGHT = 16;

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

/** @type {(charge: Charge) => Api.Limit[]} */
const limitsOf = ({ body }) => body.limits ?? [body];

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
    this.route = new GiveUpRoute(transport);
  }

  /** @param {boolean} areTaken Whether the latest answer has shown that give-ups and attempt numbers reach the gateway. */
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
    // The gateway may still send a request that stays open. In doubt, it is better closed, if that makes the gateway undo it.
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
    if (this.#count >= MAX_PENDING) return warnOfLostRefund(this, limitsOf(charge), `${MAX_PENDING} other refunds are pending`);
    const until = performance.now() + Math.min(REFUND_TIMEOUT_MS, charge.identity.longestTimeoutMs);
    const { number, numberTookEffect } = charge.identity;
    this.#count++;
    try {
      if (number && numberTookEffect !== false) await this.#giveUpOrRefund(charge, grant, until);
      else await this.#holdRepeats(charge, this.#refund(charge, grant, until));
    } catch (/** @type {any} */ error) {
      // Without a grant, these codes mean that nothing was charged.
      if (grant || !["handle_expired", "idempotency_key_reused"].includes(error?.code)) warnOfLostRefund(this, limitsOf(charge), error);
    } finally {
      this.#count--;
    }
  }

  /**
   * Sends a refund or a release for which its caller does not wait. It never rejects.
   * @param {Omit<Call, "timeoutMs"> & { body: any }} call
   * @param {Api.Limit[]} [limits] The limits to name if it fails.
   * @returns {Promise<Answer | void>} Nothing if it has failed.
   */
  async sendInBackground(call, limits = call.body.check?.limits ?? []) {
    if (this.#count >= MAX_PENDING) return warnOfLostRefund(this, limits, `${MAX_PENDING} other refunds are pending`);
    this.#count++;
    try {
      return await this.#send(call, performance.now() + REFUND_TIMEOUT_MS);
    } catch (error) {
      return warnOfLostRefund(this, limits, error);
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
    const undone = this.#giveUp(charge, grant, until).then(async (isGivenUp) => {
      if (isGivenUp) return;
      const refundUntil = Math.max(until, performance.now() + OPERATION_TIMEOUT_MS);
      await this.#holdRepeats(charge, this.#refund(charge, grant, refundUntil));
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
   * @param {Api.Decision | undefined} grant
   * @param {number} until
   * @returns {Promise<boolean>} False if a proxy does not forward give-ups or attempt numbers.
   */
  async #giveUp(charge, grant, until) {
    const ignored = new AbortController();
    void lateAnswers(charge).then((answers) => answers.some((answer) => tookEffect(answer) === false) && ignored.abort());
    try {
      const call = { route: "give-up", body: giveUpBody(charge), signal: ignored.signal };
      if (!(await this.#sendGiveUp(call, charge, grant, until))) {
        warnOfCharge(this, "give-up", limitsOf(charge), NO_ROUTE);
        return false;
      }
    } catch (error) {
      if (!lacksGiveUps(error) && !ignored.signal.aborted) throw error;
      this.recordGiveUps(false);
      return false;
    }
    this.route.reset();
    this.recordGiveUps(true);
    return true;
  }

  /**
   * Repeats a give-up, and tests its route after each failure if a refund could replace it.
   * @param {Omit<Call, "timeoutMs">} call
   * @param {Charge} charge
   * @param {Api.Decision | undefined} grant
   * @param {number} until
   * @returns {Promise<boolean>} False if the route has been missing throughout.
   */
  async #sendGiveUp(call, charge, grant, until) {
    const startedAt = performance.now();
    const mayRefund = grant ? !grant.replayed : Boolean(charge.late?.length);
    for (;;) {
      try {
        await this.#send(call, until, 1);
        return true;
      } catch (/** @type {any} */ error) {
        if (!mayBeOutage(error)) throw error;
        if (fromGateway.has(error)) this.route.reset();
        else if (mayRefund && (await this.route.test(call, charge))) return true;
        const now = performance.now();
        const isOver = now >= until;
        if (mayRefund && this.route.isMissingSince(isOver ? startedAt + FIRST_TEST_WITHIN_MS : now - REFUND_TIMEOUT_MS)) return false;
        if (isOver) throw error;
        if (!error.isUnavailable) await sleep(RETRY_PAUSE_MS);
      }
    }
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
    } else if (!grant && (charge.route !== "check" || charge.body.refundable)) {
      // A repeat gets the handle.
      grant = decision(await this.#send({ ...charge, unsentSignal: undefined }, until));
      if (!grant.allowed) return;
    }
    const body = grant?.handle ? { handle: grant.handle } : refundBody(charge);
    if (!body) return warnOfLostRefund(this, limitsOf(charge), "the shard had no memory for its request ID");
    await this.#send({ route: charge.route === "permits/take" ? "permits/release" : "refund", body }, until);
  }

  /**
   * @param {Omit<Call, "timeoutMs">} call
   * @param {number} until
   * @param {number} [maxRounds] Each lasts up to the timeout of an operation.
   * @returns {Promise<Answer>}
   */
  async #send(call, until, maxRounds = Infinity) {
    const leftMs = () => until - performance.now();
    for (let round = 1; leftMs() > 0 && (await this.#inFlight.acquire(leftMs, { signal: call.signal })); round++) {
      try {
        const timeoutMs = Math.max(1, Math.min(OPERATION_TIMEOUT_MS, leftMs()));
        return await this.#transport.send({ ...call, timeoutMs, isRepeatable: true, isUrgent: true });
      } catch (error) {
        if (!(error instanceof QuorateError && error.isUnavailable) || round === maxRounds) throw error;
      } finally {
        this.#inFlight.release();
      }
    }
    throw new QuorateError("deadline", "the cluster did not answer in time");
  }
}

module.exports = { Refunds };
