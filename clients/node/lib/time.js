// Waits that can end early.
"use strict";

const { Stop } = require("./stop.js");

/** `setTimeout` fires at once if its delay is longer. */
const LONGEST_TIMER_MS = 2 ** 31 - 1;

/**
 * @param {number} ms
 * @param {AbortSignal | Stop} [signal] Ends the wait early.
 * @returns {Promise<void>}
 */
function sleep(ms, signal) {
  if (signal?.aborted) return Promise.resolve();
  if (ms > LONGEST_TIMER_MS) return sleep(LONGEST_TIMER_MS, signal).then(() => sleep(ms - LONGEST_TIMER_MS, signal));
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, Math.max(0, ms));
    signal?.addEventListener("abort", end);
  });
}

/**
 * Waits for `work`, but at most `ms` and only until `signal` aborts. The work goes on either way.
 * @template T
 * @param {Promise<T>} work
 * @param {number} ms
 * @param {AbortSignal | Stop} [signal]
 * @returns {Promise<T | undefined>} Undefined if the wait has ended first.
 */
async function within(work, ms, signal) {
  const done = new Stop();
  const end = () => done.abort();
  if (signal?.aborted) end();
  signal?.addEventListener("abort", end);
  try {
    return await Promise.race([work, sleep(ms, done).then(() => undefined)]);
  } finally {
    signal?.removeEventListener("abort", end);
    end();
  }
}

/**
 * Returns a random pause between half of a bound and that bound, which doubles with each earlier pause.
 * @param {number} earlierPauses
 * @param {number} firstMs
 * @param {number} longestMs
 * @returns {number}
 */
function backoffMs(earlierPauses, firstMs, longestMs) {
  return Math.min(firstMs * 2 ** earlierPauses, longestMs) * (0.5 + Math.random() / 2);
}

module.exports = { backoffMs, sleep, within };
