// A circuit breaker, so that an outage costs one check its timeout, and not every check.
//
// It opens when a check has failed for its whole timeout while no other call got an answer. Checks then fail at once, and
// a probe in the background closes it again.
"use strict";

const { QuorateError } = require("./error.js");
const { nextTurn } = require("./http/runtime.js");

const PROBE_INTERVAL_MS = 100;
/** Probing ends, and the outage is forgotten, if no check has asked for this long. */
const IDLE_MS = 60_000;

/** @typedef {() => Promise<unknown>} Probe A call that changes nothing, on the shards of a check. */

class Breaker {
  #answers = 0;
  /** @type {{ cause: QuorateError, probe: Probe, askedAt: number } | undefined} */
  #outage;

  /**
   * Runs a check that may wait for the client's whole timeout, unless the breaker is open.
   * @template T
   * @param {() => Promise<T>} check
   * @param {Probe} probe
   * @param {boolean} hasWholeTimeout Whether its failure can show an outage.
   * @returns {Promise<T>}
   */
  async run(check, probe, hasWholeTimeout) {
    // Without a turn of the event loop, a caller that repeats its check would keep the probe from running.
    if (this.#outage) await nextTurn();
    if (this.#outage) {
      // The latest check's shard may be up although the first one's is not.
      Object.assign(this.#outage, { probe, askedAt: performance.now() });
      const { cause } = this.#outage;
      throw new QuorateError(cause.code, `checks fail fast until the outage ends: ${cause.message}`, { cause });
    }
    const answers = this.#answers;
    try {
      return await check();
    } catch (error) {
      const isOutage = error instanceof QuorateError && timedOut.has(error) && answers === this.#answers;
      if (isOutage && hasWholeTimeout && !this.#outage) {
        this.#outage = { cause: error, probe, askedAt: performance.now() };
        void this.#probe();
      }
      throw error;
    }
  }

  /**
   * Records that the cluster has answered a call.
   * @returns {void}
   */
  recordAnswer() {
    this.#answers++;
    this.#outage = undefined;
  }

  /** @returns {Promise<void>} */
  async #probe() {
    const outage = this.#outage;
    while (outage && this.#outage === outage) {
      // Unlike other timers, this one lets the process exit during an outage.
      await new Promise((resolve) => AbortSignal.timeout(PROBE_INTERVAL_MS).addEventListener("abort", resolve));
      const isDown = await outage.probe().then(
        () => false,
        (error) => error instanceof QuorateError && error.isUnavailable,
      );
      if (this.#outage === outage && (!isDown || performance.now() - outage.askedAt > IDLE_MS)) this.#outage = undefined;
    }
  }
}

/**
 * The errors of calls that were retried until their timeout.
 * @type {WeakSet<QuorateError>}
 */
const timedOut = new WeakSet();

module.exports = { Breaker, timedOut };
