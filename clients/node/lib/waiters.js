// Repeats a denied call until it is granted, and keeps the calls for the same limits and floors in order.
//
// A call joins its line when it is denied, or at once if the line exists. Only the first waiter asks the cluster. A grant
// tells what remains, and the next waiters that fit into that get a pass to ask together.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { QuorateError } = require("./error.js");
const { sleep } = require("./transport.js");

/** A settlement or a release can free units before `retryAfterMs`. */
const POLL_INTERVAL_MS = 500;
const LONGEST_WAIT_MS = 3_600_000;
const PASSES_PER_GRANT = 256;

/**
 * @typedef {object} Wait
 * @property {readonly Api.Limit[]} limits
 * @property {number} waitMs
 * @property {AbortSignal} [signal]
 * @property {(leftMs: number) => Promise<Api.Decision>} peek
 * @property {(leftMs: number) => Promise<Api.Decision>} charge
 */

/** @typedef {{ limits: readonly Api.Limit[], arrival: number, hasPass: boolean, wake?: () => void }} Waiter */

/**
 * @param {{ policy: string, key: Api.Key }} one
 * @returns {string}
 */
function limitName({ policy, key }) {
  return JSON.stringify([policy, String(key)]);
}

/**
 * Returns the units that `grant` leaves above each floor.
 * @param {readonly Api.Limit[]} limits
 * @param {Api.Decision} grant
 * @returns {Map<string, number>}
 */
function freeUnits(limits, grant) {
  const free = new Map();
  for (const one of limits) {
    const decided = grant.limits.find((other) => limitName(other) === limitName(one) && !other.shadow);
    const { limit = 0, remaining = Infinity } = decided ?? {};
    const scale = String(one.leave).endsWith("%") ? limit / 100 : 1;
    free.set(limitName(one), remaining - Math.ceil((parseFloat(String(one.leave)) || 0) * scale));
  }
  return free;
}

/**
 * @param {Waiter[]} line
 * @param {Map<string, number>} free
 * @returns {void}
 */
function handOutPasses(line, free) {
  for (const waiter of line.slice(0, PASSES_PER_GRANT)) {
    for (const one of waiter.limits) free.set(limitName(one), Number(free.get(limitName(one))) - (one.cost ?? 1));
    if (Math.min(...free.values()) < 0) return;
    waiter.hasPass = true;
    waiter.wake?.();
  }
}

/**
 * Makes one attempt. It peeks first, so that waiting starts no block and stores no denial.
 * @param {Pick<Wait, "peek"> & Partial<Wait>} wait Without `charge`, it only peeks.
 * @param {number} until
 * @returns {Promise<Api.Decision | undefined>} Undefined if the cluster is unavailable, and there is time to wait for it.
 */
async function attempt({ peek, charge }, until) {
  const left = () => Math.max(0, Math.floor(until - performance.now()));
  try {
    const peeked = await peek(left());
    return charge && peeked.allowed && peeked.decidedBy !== "on_unavailable" ? await charge(left()) : peeked;
  } catch (error) {
    if (error instanceof QuorateError && error.isUnavailable && !error.mayHaveCharged && left() > 0) return undefined;
    throw error;
  }
}

/**
 * Returns the denial of a call whose turn has not come. If the units are there, an earlier caller is waiting for them.
 * @param {Api.Decision} peeked
 * @returns {Api.Decision}
 */
function deniedInLine(peeked) {
  if (!peeked.allowed) return peeked;
  const denial = { allowed: false, delayMs: undefined, retryAfterMs: POLL_INTERVAL_MS };
  return { ...peeked, ...denial, limits: peeked.limits.map((one) => (one.shadow ? one : { ...one, ...denial })) };
}

class Waiters {
  /**
   * The waiters in the order of their arrival. No line is empty.
   * @type {Map<string, Waiter[]>}
   */
  #lines = new Map();
  #arrivals = 0;

  /**
   * Resolves to a grant, or to the denial that has ended the wait.
   * @param {Wait} wait
   * @returns {Promise<Api.Decision>}
   */
  async run(wait) {
    const { limits, waitMs } = wait;
    if (!(waitMs >= 0 && waitMs <= LONGEST_WAIT_MS)) {
      throw new RangeError(`waitMs must be from 0 to ${LONGEST_WAIT_MS}, not ${waitMs}`);
    }
    const name = limits.map((one) => limitName(one) + (one.leave ?? 0)).sort().join();
    /** @type {Waiter} */
    const waiter = { limits, arrival: this.#arrivals++, hasPass: false };
    /** @type {Api.Decision | undefined} */
    let result;
    try {
      result = await this.#waitInLine(wait, name, waiter);
      return result;
    } finally {
      this.#leave(name, waiter, result);
    }
  }

  /**
   * @param {Wait} wait
   * @param {string} name
   * @param {Waiter} waiter
   * @returns {Promise<Api.Decision>}
   */
  async #waitInLine(wait, name, waiter) {
    const until = performance.now() + wait.waitMs;
    const isTurn = () => waiter.hasPass || (this.#lines.get(name)?.[0] ?? waiter) === waiter;
    if (this.#lines.has(name)) {
      this.#join(name, waiter);
      const peeked = await attempt({ ...wait, charge: undefined }, until);
      if (peeked && !peeked.allowed && peeked.retryAfterMs === undefined) return peeked;
    }
    for (;;) {
      if (!isTurn()) await park(waiter, until, wait.signal);
      wait.signal?.throwIfAborted();
      if (!isTurn()) {
        if (performance.now() < until) continue;
        return deniedInLine(await wait.peek(0));
      }
      const decision = await attempt(wait, until);
      const leftMs = until - performance.now();
      if (decision && (decision.allowed || decision.retryAfterMs === undefined || leftMs <= 0)) return decision;
      waiter.hasPass = false;
      this.#join(name, waiter);
      if (isTurn()) await sleep(Math.min(decision?.retryAfterMs ?? Infinity, POLL_INTERVAL_MS, leftMs), wait.signal);
    }
  }

  /**
   * @param {string} name
   * @param {Waiter} waiter
   * @returns {void}
   */
  #join(name, waiter) {
    const line = this.#lines.get(name) ?? [];
    const before = line.findLastIndex((other) => other.arrival <= waiter.arrival);
    if (line[before] !== waiter) line.splice(before + 1, 0, waiter);
    this.#lines.set(name, line);
  }

  /**
   * @param {string} name
   * @param {Waiter} waiter
   * @param {Api.Decision} [decision]
   * @returns {void}
   */
  #leave(name, waiter, decision) {
    const line = this.#lines.get(name);
    if (!line?.includes(waiter)) return;
    line.splice(line.indexOf(waiter), 1);
    if (line.length === 0) this.#lines.delete(name);
    line[0]?.wake?.();
    if (decision?.allowed) handOutPasses(line, freeUnits(waiter.limits, decision));
  }
}

/**
 * Waits until `waiter` is woken, `until` has passed, or `signal` is aborted.
 * @param {Waiter} waiter
 * @param {number} until
 * @param {AbortSignal} [signal]
 * @returns {Promise<void>}
 */
async function park(waiter, until, signal) {
  const woken = new AbortController();
  const wake = (waiter.wake = () => woken.abort());
  signal?.addEventListener("abort", wake);
  if (!signal?.aborted) await sleep(Math.max(0, until - performance.now()), woken.signal);
  signal?.removeEventListener("abort", wake);
}

module.exports = { Waiters };
