// The order of the calls that wait for the same limits and floors.
//
// A call joins the line when it is denied, or at once if others wait there. Only the first waiter polls. A grant tells what
// remains, and the next waiters that fit into that get a pass to ask together.
//
// A waiter that only another client's settlement could help in time steps aside, into a second queue that is ordered by cost.
// The first of that queue polls too, and holds nobody up.
"use strict";
/** @import * as Api from "../../types.d.ts" */

const { Semaphore } = require("../semaphore.js");
const { freeUnits, shortfalls, spend } = require("./units.js");

const PASSES_PER_GRANT = 256;
/** The calls of a burst start in groups of this size, so that most of them find a line, and need not ask. */
const MAX_FIRST_ATTEMPTS = 64;
/** How long a denial also answers other waiters with the same costs. It spans the interval between two polls. */
const SHARED_DENIAL_MS = 1000;

/**
 * @typedef {object} Waiter
 * @property {readonly Api.Limit[]} limits
 * @property {string} content Equal for calls that would get the same decision.
 * @property {number} cost The sum of its costs.
 * @property {number} arrival
 * @property {Waiter[]} [queue]
 * @property {boolean} [hasPass]
 * @property {(value?: unknown) => void} [wake]
 */

/** @typedef {{ decision: Api.Decision, askedAt: number }} Poll */

class Line {
  /** @type {Waiter[]} */
  #byArrival = [];
  /** @type {Waiter[]} */
  #aside = [];
  /** @type {{ poll: Poll, content: string, at: number } | undefined} */
  #lastDenial;
  firstAttempts = new Semaphore(MAX_FIRST_ATTEMPTS);
  /** The number of running calls, including those that have not joined. */
  calls = 0;

  /**
   * @param {Waiter} waiter
   * @returns {boolean}
   */
  isTurn(waiter) {
    const [first = waiter] = waiter.queue ?? this.#byArrival;
    return waiter.hasPass || first === waiter;
  }

  /**
   * @param {Waiter} waiter
   * @returns {boolean}
   */
  isAside(waiter) {
    return waiter.queue === this.#aside;
  }

  /**
   * Puts `waiter` into one of the queues, unless it is there already.
   * @param {Waiter} waiter
   * @param {boolean} isAside
   * @returns {void}
   */
  join(waiter, isAside) {
    const queue = isAside ? this.#aside : this.#byArrival;
    if (waiter.queue === queue) return;
    this.leave(waiter);
    const before = queue.findLastIndex((other) => {
      return isAside && other.cost !== waiter.cost ? other.cost < waiter.cost : other.arrival < waiter.arrival;
    });
    queue.splice(before + 1, 0, waiter);
    waiter.queue = queue;
  }

  /**
   * @param {Waiter} waiter
   * @param {Api.Decision} [decision] The result of its call.
   * @returns {void}
   */
  leave(waiter, decision) {
    const { queue } = waiter;
    if (decision?.allowed) this.#lastDenial = undefined;
    if (!queue) return;
    const index = queue.indexOf(waiter);
    queue.splice(index, 1);
    waiter.queue = undefined;
    if (index === 0) queue[0]?.wake?.();
    if (!decision?.allowed || decision.replayed) return;
    const free = freeUnits(waiter.limits, decision);
    for (const next of queue.slice(0, PASSES_PER_GRANT)) {
      if (!spend(free, next.limits)) return;
      next.hasPass = true;
      next.wake?.();
    }
  }

  /**
   * Keeps a denial for other waiters, unless it depends on the time that this one has left.
   * @param {Waiter} waiter
   * @param {Poll} poll
   * @returns {void}
   */
  share({ limits, content }, poll) {
    const { decision } = poll;
    if (decision.allowed || decision.degraded || decision.replayed) return;
    if (shortfalls(limits, decision).some(({ units }) => units <= 0)) return;
    this.#lastDenial = { poll, content, at: performance.now() };
  }

  /** @returns {void} */
  forgetDenial() {
    this.#lastDenial = undefined;
  }

  /**
   * Returns a recent denial of the costs of `waiter`, as long as somebody waits.
   * @param {Waiter} waiter
   * @returns {Poll | undefined}
   */
  sharedDenial(waiter) {
    const last = this.#lastDenial;
    if (last?.content !== waiter.content || this.#byArrival.length + this.#aside.length === 0) return undefined;
    return performance.now() - last.at < SHARED_DENIAL_MS ? structuredClone(last.poll) : undefined;
  }
}

module.exports = { Line };
