// Measures how long the event loop stalls during a burst of calls. The process cannot read answers in that time, so it must not
// count toward their timeouts.
"use strict";

const BURST_CALLS = 32;
const TICK_INTERVAL_MS = 20;

class Stalls {
  #calls = 0;
  #pastMs = 0;
  /** Infinite outside a burst. */
  #nextTickAt = Infinity;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #ticker;

  /** The length of all stalls so far, including the present one. */
  get totalMs() {
    return this.#pastMs + Math.max(0, performance.now() - this.#nextTickAt);
  }

  /**
   * Returns the time on a clock that stops during stalls.
   * @returns {number}
   */
  now() {
    return Math.min(performance.now(), this.#nextTickAt) - this.#pastMs;
  }

  /** Counts a call toward a burst, until it leaves. */
  enter() {
    if (++this.#calls >= BURST_CALLS && this.#nextTickAt === Infinity) this.#tick();
  }

  /** @returns {void} */
  leave() {
    if (--this.#calls > 0 || this.#nextTickAt === Infinity) return;
    // A test's fake timer may never fire, which would stop the clock for good.
    clearTimeout(this.#ticker);
    this.#tick();
  }

  /**
   * Calls `expire` after `ms` plus the stalls in that time.
   * @param {() => void} expire
   * @param {number} ms
   * @returns {() => void} Cancels the timer.
   */
  setTimer(expire, ms) {
    const stalledMs = this.totalMs;
    const until = this.now() + ms;
    const fire = () => {
      if (this.totalMs > stalledMs && this.now() < until) timer = setTimeout(fire, until - this.now());
      else expire();
    };
    let timer = setTimeout(fire, ms);
    return () => clearTimeout(timer);
  }

  /** @returns {void} */
  #tick() {
    this.#pastMs = this.totalMs;
    this.#nextTickAt = Infinity;
    if (this.#calls < BURST_CALLS) return;
    this.#nextTickAt = performance.now() + TICK_INTERVAL_MS;
    this.#ticker = setTimeout(() => this.#tick(), TICK_INTERVAL_MS);
  }
}

module.exports = { Stalls };
