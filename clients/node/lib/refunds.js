// Gives back the charges of calls whose callers got no grant: they were canceled, or the answer came too late.
//
// Invariant: only a call's own grant is refunded. Under the application's ID a replay may be the grant of another call, which
// was served, so only an answer that is no replay proves ownership.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Identity } from "./identity.js" */
/** @import { Answer, Transport } from "./transport.js" */

const { QuorateError } = require("./error.js");
const { decision } = require("./results.js");
const { Semaphore } = require("./semaphore.js");
const { OPERATION_TIMEOUT_MS } = require("./transport.js");

const REFUND_TIMEOUT_MS = 30_000;
const MAX_PENDING = 4096;
/** Leaves most connections to the calls that somebody waits for. */
const MAX_IN_FLIGHT = 16;

/**
 * @typedef {object} Charge A check or a reservation that is safe to send again.
 * @property {string} route
 * @property {Record<string, any>} body
 * @property {Identity} identity
 * @property {Record<string, string>} [headers]
 * @property {Promise<Answer | QuorateError>[]} [late] Collects the answers that the call has stopped waiting for.
 */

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
 * Returns whether the cluster may have charged a call whose result does not say so.
 * @param {Api.Decision} result
 * @returns {boolean}
 */
function isInDoubt({ decidedBy, cause }) {
  return decidedBy === "local" || decidedBy === "fail_open" || Boolean(cause?.mayHaveCharged);
}

/**
 * @param {Charge} charge
 * @returns {string}
 */
function chargeName({ body, identity }) {
  return JSON.stringify([body.limits[0]?.key, identity.text]);
}

class Refunds {
  #transport;
  #inFlight = new Semaphore(MAX_IN_FLIGHT);
  #count = 0;
  /** @type {Map<string, Promise<unknown>>} */
  #pending = new Map();
  #hasWarned = false;

  /** @param {Transport} transport */
  constructor(transport) {
    this.#transport = transport;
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
   * Refunds what `charge` was granted. It never rejects.
   * @param {Charge} charge
   * @param {Api.Decision} [grant] Absent if the outcome is unknown.
   * @returns {Promise<void>}
   */
  async undo(charge, grant) {
    if (charge.identity.isDeferred) return;
    if (this.#count >= MAX_PENDING) return this.#warn(`${MAX_PENDING} other refunds are pending`);
    const name = chargeName(charge);
    const refunded = this.#refund(charge, grant).catch((error) => {
      // Without a grant, this code means that nothing was charged.
      if (grant || error?.code !== "handle_expired") this.#warn(error);
    });
    const all = Promise.all([refunded, this.#pending.get(name)]);
    this.#pending.set(name, all);
    this.#count++;
    await all;
    this.#count--;
    if (this.#pending.get(name) === all) this.#pending.delete(name);
  }

  /**
   * @param {Charge} charge
   * @param {Api.Decision} [grant]
   * @returns {Promise<void>}
   */
  async #refund(charge, grant) {
    const until = performance.now() + Math.min(REFUND_TIMEOUT_MS, charge.identity.longestTimeoutMs);
    if (!charge.identity.isGenerated) {
      const answers = await Promise.all(charge.late ?? []);
      const late = answers.flatMap((answer) => (answer instanceof QuorateError ? [] : [decision(answer)]));
      grant = [grant, ...late].find((one) => one?.allowed && !one.replayed && !isInDoubt(one));
      if (!grant) return;
    } else if (!grant && (charge.route === "reserve" || charge.body.refundable)) {
      // A repeat gets the handle, from a gateway of any release.
      grant = decision(await this.#send(charge, until));
      if (!grant.allowed) return;
    }
    const body = grant?.handle ? { handle: grant.handle } : refundBody(charge);
    if (!body) return this.#warn("the gateway or the cluster took no request ID");
    await this.#send({ route: "refund", body }, until);
    this.#hasWarned = false;
  }

  /**
   * @param {{ route: string, body: object, identity?: Identity }} call
   * @param {number} until
   * @returns {Promise<Answer>}
   */
  async #send(call, until) {
    const leftMs = () => until - performance.now();
    while (leftMs() > 0 && (await this.#inFlight.acquire(leftMs))) {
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
   * Logs the first of a series of failures.
   * @param {unknown} cause
   * @returns {void}
   */
  #warn(cause) {
    if (!this.#hasWarned) console.warn(`quorate: a refused or canceled call may stay charged, as its refund failed: ${cause}`);
    this.#hasWarned = true;
  }
}

module.exports = { Refunds, isInDoubt, refundBody };
