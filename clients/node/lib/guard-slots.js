// What a client remembers about the keys of its guards, the limiters with `ifUnchecked`.
//
// The table has a fixed size and evicts nothing. Keys that share a slot are only checked first more often.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { limitName } = require("./keys.js");
const { Stop } = require("./stop.js");
const { sleep, within } = require("./time.js");

const SLOTS = 16_384;
/** The most requests of one slot that run uncharged, and so the most by which a process lets a key exceed its limit. */
const MAX_DEFERRED = 8;
const SHORTEST_LOW_MS = 60_000;
/** The longest that a denied request waits for prepaid units to come back. */
const REFUND_WAIT_MS = 1000;

/** @type {(limits: Api.Limit[], policy: string, key: string) => Api.Limit | undefined} */
const find = (limits, policy, key) => limits.find((one) => one.policy === policy && String(one.key) === key);

/**
 * Returns `limit` with a floor that pays for the requests that may run uncharged.
 * @type {(limit: Api.Limit) => Api.Limit}
 */
const withFloor = (limit) => ({ ...limit, leave: MAX_DEFERRED * (limit.cost ?? 1) });

/**
 * Returns how many requests the floors of `denial` can pay for, or 0 if it has another reason too.
 * @param {Api.Limit[]} limits
 * @param {Api.Decision} denial
 * @returns {number}
 */
function requestsInFloor(limits, denial) {
  const counts = (denial.limits ?? []).filter((one) => !one.allowed && !one.shadow).map(({ policy, key, reason, remaining = 0 }) => {
    const cost = find(limits, policy, key)?.cost || 1;
    return reason === "floor" ? Math.floor(remaining / cost) : 0;
  });
  return counts.length === 0 ? 0 : Math.min(MAX_DEFERRED, ...counts);
}

class Slot {
  /** The requests that run uncharged, or whose charge is under way. */
  #deferred = 0;
  /** The requests whose charge may still be refunded. */
  #prepaid = 0;
  /** The number of those refunds so far, and of deferred requests that have ended. */
  #changes = 0;
  #lowUntil = -Infinity;
  /**
   * Resolves once the first checks that are under way have been counted.
   * @type {Promise<unknown> | undefined}
   */
  #checks;
  /**
   * Aborts at the next change, or when the slot has no requests.
   * @type {Stop | undefined}
   */
  #change;

  /** @returns {boolean} Whether a request may run uncharged. If so, the caller must call `endDeferred`. */
  tryDefer() {
    if (this.#deferred >= MAX_DEFERRED || performance.now() < this.#lowUntil) return false;
    this.#deferred++;
    return true;
  }

  endDeferred() {
    this.#deferred--;
    this.#wake(true);
  }

  /**
   * Runs `check`, and again after a denial if units come back. After a grant, the caller must call `endPrepaid`.
   * @template {{ decision: Api.Decision }} Outcome
   * @param {Api.Limit[]} limits
   * @param {() => Promise<Outcome>} check
   * @returns {Promise<Outcome | undefined>} Undefined if a floor pays for the request, which is then deferred.
   */
  async prepay(limits, check) {
    let until;
    for (;;) {
      const changes = this.#changes;
      const pending = check().then((outcome) => {
        if (outcome.decision.allowed) this.#prepaid++;
        return outcome;
      });
      this.#checks = Promise.allSettled([this.#checks, pending]).then(() => {});
      const outcome = await pending;
      if (outcome.decision.allowed) return outcome;
      // A request that has ended meanwhile may have taken a unit that this denial still counts.
      if (this.#deferred + (this.#changes - changes) < requestsInFloor(limits, outcome.decision)) {
        this.#deferred++;
        return undefined;
      }
      until ??= performance.now() + REFUND_WAIT_MS;
      // The grant that has taken the last unit can arrive after this denial.
      await within(this.#checks, until - performance.now());
      if (!this.#isIdle && this.#changes === changes) await sleep(until - performance.now(), (this.#change ??= new Stop()));
      if (this.#changes === changes || performance.now() >= until) return outcome;
    }
  }

  /** @param {boolean} isRefunded */
  endPrepaid(isRefunded) {
    this.#prepaid--;
    this.#wake(isRefunded);
  }

  get #isIdle() {
    return this.#prepaid === 0 && this.#deferred === 0;
  }

  /** @param {boolean} isChange */
  #wake(isChange) {
    if (isChange) this.#changes++;
    else if (!this.#isIdle) return;
    this.#change?.abort();
    this.#change = undefined;
  }

  /**
   * Has the slot's requests checked first, for at least a minute.
   * @param {number} [durationMs]
   */
  markLow(durationMs = 0) {
    this.#lowUntil = Math.max(this.#lowUntil, performance.now() + Math.max(durationMs, SHORTEST_LOW_MS));
  }

  /**
   * Marks the slot as low if `decision` leaves one of `limits` too few units for the requests that may run uncharged.
   * @param {Api.Limit[]} limits
   * @param {Api.Decision} decision
   */
  record(limits, decision) {
    for (const { policy, key, shadow, allowed, remaining = Infinity, resetAfterMs = 0, retryAfterMs = 0 } of decision.limits ?? []) {
      const limit = find(limits, policy, key);
      if (limit && !shadow && (!allowed || remaining < MAX_DEFERRED * (limit.cost ?? 1))) this.markLow(Math.max(resetAfterMs, retryAfterMs));
    }
  }
}

/** @type {WeakMap<object, { seed: number, slots: (Slot | undefined)[] }>} */
const tables = new WeakMap();

/**
 * @param {object} client
 * @param {Api.Limit[]} limits
 * @returns {Slot}
 */
function slotOf(client, limits) {
  let table = tables.get(client);
  // The seed keeps a caller from choosing a key that shares another's slot.
  if (!table) tables.set(client, (table = { seed: crypto.getRandomValues(new Int32Array(1))[0], slots: Array(SLOTS) }));
  const text = limits.map(limitName).join("\n");
  let hash = table.seed;
  for (let index = 0; index < text.length; index++) {
    hash = Math.imul(hash ^ text.charCodeAt(index), 0x85ebca6b);
    hash = (hash ^ (hash >>> 15)) + table.seed;
  }
  return (table.slots[(hash >>> 0) % SLOTS] ??= new Slot());
}

module.exports = { Slot, slotOf, withFloor };
