// Numbers the denials that the cluster does not count, so that an application can act on a key's first one in a window.
//
// Invariant: a key gets the number 1 at most once in a window. So a full table evicts no running window.
"use strict";

const MAX_KEYS = 10_000;
const SWEEP_INTERVAL_MS = 1000;

class DenialCounts {
  /** @type {Map<string, { count: number, endsAt: number }>} */
  #keys = new Map();
  #nextSweepAt = 0;

  /**
   * Returns the number of this denial in its window, or 2 if there is no space for the key.
   * @param {string} key
   * @param {number} resetAfterMs
   * @param {number} windowMs
   * @returns {number}
   */
  add(key, resetAfterMs, windowMs) {
    const now = performance.now();
    const endsAt = now + resetAfterMs;
    const entry = this.#keys.get(key);
    // Answers take varying times, so they disagree a little on the end of one window.
    if (entry && endsAt < entry.endsAt + windowMs / 2) return ++entry.count;
    this.#sweep(now);
    if (!entry && this.#keys.size >= MAX_KEYS) return 2;
    this.#keys.set(key, { count: 1, endsAt });
    return 1;
  }

  /**
   * @param {string} key
   * @returns {void}
   */
  delete(key) {
    this.#keys.delete(key);
  }

  /**
   * Drops the windows that have ended, once their late answers have had time to arrive.
   * @param {number} now
   * @returns {void}
   */
  #sweep(now) {
    if (now < this.#nextSweepAt) return;
    this.#nextSweepAt = now + SWEEP_INTERVAL_MS;
    for (const [key, { endsAt }] of this.#keys) {
      if (endsAt + SWEEP_INTERVAL_MS < now) this.#keys.delete(key);
    }
  }
}

module.exports = { DenialCounts };
