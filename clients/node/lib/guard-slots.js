// What a client remembers about the keys of its guards, the limiters with `ifUnchecked`.
//
// The table has a fixed size and evicts nothing. Keys that share a slot only wait or ask the cluster more often.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { limitName } = require("./keys.js");

const SLOTS = 16_384;
/** The most requests of one slot that run uncharged, and so the most by which a process lets a key exceed its limit. */
const MAX_DEFERRED = 8;
const SHORTEST_LOW_MS = 60_000;
/** The longest that a further request waits for its turn, before it is checked first. */
const TURN_WAIT_MS = 250;
/** The same in all, for a key with few units whose queue moves. */
const LONGEST_WAIT_MS = 3000;

/** @type {(limits: Api.Limit[], policy: string, key: string) => Api.Limit | undefined} */
const find = (limits, policy, key) => limits.find((one) => one.policy === policy && String(one.key) === key);

/**
 * Returns `limit` with a floor that pays for the requests that may run uncharged.
 * @type {(limit: Api.Limit) => Api.Limit}
 */
const withFloor = (limit) => ({ ...limit, leave: MAX_DEFERRED * (limit.cost ?? 1) });

/**
 * Returns the number of requests that may run uncharged after `peek`. It is 0 if only a check can decide.
 * @param {Api.Limit[]} limits
 * @param {Api.Decision} peek
 * @returns {number}
 */
function affordable(limits, peek) {
  if (!peek.allowed || peek.degraded) return 0;
  const counts = (peek.limits ?? []).filter((one) => !one.shadow).map(({ policy, key, remaining = Infinity }) => {
    return Math.floor(remaining / (find(limits, policy, key)?.cost || 1));
  });
  return Math.max(1, Math.min(MAX_DEFERRED, ...counts));
}

class Slot {
  /** The requests that run uncharged and have reached no later limiter, or whose late charge is under way. */
  #deferred = 0;
  /** How many of those have ended. */
  #ended = 0;
  /** How often the slot has been marked as low. */
  #marks = 0;
  #lowUntil = -Infinity;
  /**
   * Each wakes one request that waits for its turn, in the order of their arrival.
   * @type {Set<() => void>}
   */
  #waiters = new Set();

  /** @returns {boolean} Whether a request may run uncharged. If so, the caller must call `endDeferred`. */
  tryDefer() {
    if (this.#deferred >= MAX_DEFERRED || this.#isLow) return false;
    this.#deferred++;
    return true;
  }

  endDeferred() {
    this.#deferred--;
    this.#ended++;
    this.#waiters.values().next().value?.();
  }

  /**
   * Like `tryDefer`, but asks about a key that is low, and waits for a turn. A refund to a token bucket loses the refill since the
   * charge, so a check first is the last resort.
   * @param {Api.Limit[]} limits
   * @param {() => Promise<Api.Decision>} peek
   * @returns {Promise<"deferred" | "exhausted" | "timed out">}
   */
  async waitToDefer(limits, peek) {
    let startedAt;
    for (;;) {
      const [marks, ended] = [this.#marks, this.#ended];
      const most = this.#isLow ? affordable(limits, await peek()) : MAX_DEFERRED;
      if (most === 0) return "exhausted";
      startedAt ??= performance.now();
      // The last few units cannot pay for a queue, so such a key's requests wait as long as that moves.
      const isShort = most < MAX_DEFERRED && performance.now() < startedAt + LONGEST_WAIT_MS;
      const until = (isShort ? performance.now() : startedAt) + TURN_WAIT_MS;
      while (this.#marks === marks && this.#deferred >= most && performance.now() < until) await this.#change(until);
      if (this.#marks === marks && this.#deferred < most) {
        this.#deferred++;
        return "deferred";
      }
      if (performance.now() >= until && !(isShort && this.#ended !== ended)) return "timed out";
    }
  }

  get #isLow() {
    return performance.now() < this.#lowUntil;
  }

  /**
   * @param {number} until
   * @returns {Promise<void>}
   */
  #change(until) {
    return new Promise((resolve) => {
      const wake = () => {
        clearTimeout(timer);
        this.#waiters.delete(wake);
        resolve();
      };
      const timer = setTimeout(wake, Math.ceil(until - performance.now()));
      this.#waiters.add(wake);
    });
  }

  /**
   * Has the slot's requests ask the cluster first, for at least a minute.
   * @param {number} [durationMs]
   */
  markLow(durationMs = 0) {
    this.#lowUntil = Math.max(this.#lowUntil, performance.now() + Math.max(durationMs, SHORTEST_LOW_MS));
    this.#marks++;
    for (const wake of this.#waiters) wake();
  }

  /**
   * Marks the slot as low if `decision` leaves one of `limits` too few units for the requests that may run uncharged.
   * @param {Api.Limit[]} limits
   * @param {Api.Decision} decision
   */
  record(limits, decision) {
    for (const { policy, key, shadow, allowed, remaining = Infinity, resetAfterMs = 0, retryAfterMs = 0 } of decision.limits ?? []) {
      const limit = find(limits, policy, key);
      if (!limit || shadow) continue;
      // A denial by another limit has changed nothing, so it does not disturb the requests that wait.
      if (!allowed || (decision.allowed && remaining < MAX_DEFERRED * (limit.cost ?? 1))) this.markLow(Math.max(resetAfterMs, retryAfterMs));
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
