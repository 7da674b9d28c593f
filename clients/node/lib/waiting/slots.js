// Orders the refunds of slots in a leaky bucket. A refund frees only the last slot of a queue, so the newest must go first.
"use strict";
/** @import * as Api from "../../types.d.ts" */

const { sleep, within } = require("../time.js");
const { limitName } = require("./units.js");

/** The longest wait for the charges in flight, which may be about to get later slots and give them up too. */
const GATHER_TIMEOUT_MS = 1000;
/** After a refund that takes this long, the others stop waiting for each other. */
const STEP_TIMEOUT_MS = 5000;

/** @typedef {{ dueAt: number, refund: () => Promise<void> }} Slot */

class Slots {
  /** @type {Map<string, Slot[]>} */
  #byBucket = new Map();
  /** @type {Set<Promise<unknown>>} */
  #charges = new Set();

  /**
   * Records that `charge` is in flight.
   * @template T
   * @param {Promise<T>} charge
   * @returns {Promise<T>}
   */
  track(charge) {
    this.#charges.add(charge);
    return charge.finally(() => this.#charges.delete(charge));
  }

  /**
   * Runs `refund` after those of later slots, or at once if `grant` has no slot.
   * @param {Api.Decision} grant
   * @param {number} grantedAt In Unix milliseconds.
   * @param {() => Promise<void>} refund It must not reject.
   * @returns {Promise<void>}
   */
  release(grant, grantedAt, refund) {
    const bucket = grant.limits.find((one) => one.delayMs !== undefined && !one.shadow);
    if (!bucket) return refund();
    const name = limitName(bucket);
    const slots = this.#byBucket.get(name) ?? [];
    if (!this.#byBucket.has(name)) void this.#drain(name, slots);
    return new Promise((resolve) => {
      slots.push({ dueAt: grantedAt + Number(bucket.delayMs), refund: () => refund().then(resolve) });
    });
  }

  /**
   * @param {string} name
   * @param {Slot[]} slots
   * @returns {Promise<void>}
   */
  async #drain(name, slots) {
    this.#byBucket.set(name, slots);
    await within(Promise.allSettled(this.#charges), GATHER_TIMEOUT_MS);
    // One turn of the event loop lets all the calls of an aborted signal arrive.
    await sleep(0);
    for (;;) {
      const newest = slots.sort((a, b) => a.dueAt - b.dueAt).pop();
      if (!newest || !(await within(newest.refund().then(() => true), STEP_TIMEOUT_MS))) break;
    }
    this.#byBucket.delete(name);
    slots.reverse().forEach((slot) => void slot.refund());
  }
}

module.exports = { Slots };
