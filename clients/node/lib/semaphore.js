// Bounds how many tasks run at once. A released permit goes straight to the next task, so a newcomer cannot take it.
"use strict";
/** @import { Stop } from "./stop.js" */

const { within } = require("./time.js");

class Semaphore {
  #free;
  /** @type {Set<(value?: unknown) => void>} */
  #urgent = new Set();
  /** @type {Set<(value?: unknown) => void>} */
  #others = new Set();

  /** @param {number} permits */
  constructor(permits) {
    this.#free = permits;
  }

  /** The number of tasks that wait for a permit. */
  get queued() {
    return this.#urgent.size + this.#others.size;
  }

  /** @returns {boolean} Whether the caller has a permit. */
  tryAcquire() {
    if (this.#free === 0) return false;
    this.#free--;
    return true;
  }

  /**
   * Waits for a permit, in the order of arrival.
   * @param {() => number} leftMs Returns how much longer to wait. It is asked again when that time has passed.
   * @param {{ signal?: AbortSignal | Stop, isUrgent?: boolean }} [options] An urgent task passes those that are not.
   * @returns {Promise<boolean>} Whether the caller has a permit.
   */
  async acquire(leftMs, { signal, isUrgent } = {}) {
    if (this.tryAcquire()) return true;
    const queue = isUrgent ? this.#urgent : this.#others;
    /** @type {(value?: unknown) => void} */
    let wake = () => {};
    const woken = new Promise((resolve) => (wake = resolve));
    queue.add(wake);
    while (queue.has(wake) && !signal?.aborted && leftMs() > 0) await within(woken, leftMs(), signal);
    return !queue.delete(wake);
  }

  /** @param {"oldest" | "newest"} [next] The waiting task that gets the permit. */
  release(next = "oldest") {
    const queue = this.#urgent.size > 0 ? this.#urgent : this.#others;
    if (queue.size === 0) {
      this.#free++;
      return;
    }
    const [wake] = next === "oldest" ? queue : [...queue].slice(-1);
    queue.delete(wake);
    wake();
  }
}

module.exports = { Semaphore };
