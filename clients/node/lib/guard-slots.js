// What a client remembers about the keys of its guards, the limiters with `ifUnchecked`.
//
// The table has a fixed size and evicts nothing. Keys that share a slot only wait or ask the cluster more often.
"use strict";
/** @import * as Api from "../types.d.ts" */

const SLOTS = 16_384;
/** The most requests of one slot that run uncharged, and so the most by which a process lets a key exceed its limit. */
const MAX_DEFERRED = 8;
const SHORTEST_LOW_MS = 60_000;
const DENIAL_TTL_MS = 60_000;
/** A window forgets a debt, and would otherwise give the margin anew each time. */
const DEBT_LOW_MS = 86_400_000;
/** How long a further request waits for its turn before it first tries to reserve its units, and before each later try. */
const [TURN_WAIT_MS, RETRY_WAIT_MS] = [50, 250];
/** The time after which it is refused if it finds only the margin's units, and the same while its queue moves. */
const [STALLED_WAIT_MS, LONGEST_WAIT_MS] = [1000, 3000];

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
  #deniedUntil = -Infinity;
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
   * Like `tryDefer`, but asks about a key that is low, and waits for a turn. If that takes long, it calls `hold`.
   * @template {{ decision: Api.Decision }} Outcome
   * @param {Api.Limit[]} limits
   * @param {() => Promise<Api.Decision>} peek
   * @param {() => Promise<Outcome | undefined>} hold Reserves the units, if it can.
   * @returns {Promise<"deferred" | Outcome | undefined>} Undefined if only a check can decide.
   */
  async enter(limits, peek, hold) {
    let startedAt;
    for (;;) {
      const [marks, ended] = [this.#marks, this.#ended];
      const most = this.#isLow ? affordable(limits, await peek()) : MAX_DEFERRED;
      if (most === 0) return undefined;
      const until = performance.now() + (startedAt === undefined ? TURN_WAIT_MS : RETRY_WAIT_MS);
      startedAt ??= performance.now();
      while (this.#marks === marks && this.#deferred >= most && performance.now() < until) await this.#change(until);
      if (this.#marks === marks && this.#deferred < most) {
        this.#deferred++;
        return "deferred";
      }
      if (this.#marks !== marks && performance.now() < startedAt + STALLED_WAIT_MS) continue;
      const outcome = await hold();
      const longestMs = this.#ended === ended ? STALLED_WAIT_MS : LONGEST_WAIT_MS;
      if (outcome?.decision.limits?.some((one) => one.reason === "floor") && performance.now() < startedAt + longestMs) continue;
      if (outcome) this.record(limits, outcome.decision);
      return outcome;
    }
  }

  /** Whether a further limiter could deny many of the slot's requests: they come in a burst, or it has just denied one. */
  get isAtRisk() {
    return this.#deferred > 1 || performance.now() < this.#deniedUntil;
  }

  /** Records that a limiter has denied a request which another had granted. */
  markDenied() {
    this.#deniedUntil = performance.now() + DENIAL_TTL_MS;
  }

  get #isLow() {
    return this.#marks > 0 && performance.now() < this.#lowUntil;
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
 * @param {number} hash
 * @param {string} text
 * @param {number} seed
 * @returns {number}
 */
function mix(hash, text, seed) {
  for (let index = 0; index < text.length; index++) {
    hash = Math.imul(hash ^ text.charCodeAt(index), 0x85ebca6b);
    hash = ((hash ^ (hash >>> 15)) + seed) | 0;
  }
  return hash;
}

/**
 * @param {object} client
 * @param {Api.Limit[]} limits
 * @returns {Slot}
 */
function slotOf(client, limits) {
  let table = tables.get(client);
  // The seed keeps a caller from choosing a key that shares another's slot.
  if (!table) tables.set(client, (table = { seed: crypto.getRandomValues(new Int32Array(1))[0], slots: Array(SLOTS) }));
  const { seed } = table;
  let hash = seed;
  for (const { policy, key } of limits) hash = mix(mix(hash, policy, seed), String(key), seed);
  return (table.slots[(hash >>> 0) % SLOTS] ??= new Slot());
}

module.exports = { DEBT_LOW_MS, Slot, slotOf, withFloor };
