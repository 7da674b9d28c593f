// Bounds the calls in flight, without letting those of a shard that is down keep the others waiting.
//
// The client does not know a key's shard. So while calls are queued, one counts as stuck if it takes far longer than usual
// although a later one has been answered. It goes on under a separate bound, and its permit passes to the queue. A gateway that
// is slow for all calls thus gets no more of them, which would turn a burst into timeouts.
"use strict";
/** @import { Stalls } from "./stalls.js" */
/** @import { Stop } from "./stop.js" */

const { Semaphore } = require("./semaphore.js");
const { sleep } = require("./time.js");

const DEFAULT_MAX_CONNECTIONS = 128;
const MAX_STUCK_CALLS = 4096;
const SWEEP_INTERVAL_MS = 25;
/** A stuck call has taken this long, and this many times the mean latency. */
const STUCK_AFTER_MS = 50;
const STUCK_LATENCY_FACTOR = 2;
/** The weight of one answer in the mean latency. */
const LATENCY_WEIGHT = 1 / 16;

/** @typedef {{ sequence: number, startedAt: number, isBackingOff: boolean }} Admitted A call that has left the queue. */

class InFlight {
  #stalls;
  #permits;
  /** Whether the program has chosen the bound, so that even a stuck call needs a permit for each request. */
  #isStrict;
  /**
   * The calls that have a permit, in the order in which they got it.
   * @type {Set<Admitted>}
   */
  #holders = new Set();
  #stuckCalls = 0;
  #meanLatencyMs = 0;
  #answeredAt = -Infinity;
  #lastSequence = 0;
  #highestAnsweredSequence = 0;
  /** @type {ReturnType<typeof setInterval> | undefined} */
  #sweeper;

  /**
   * @param {Stalls} stalls Its clock measures all times.
   * @param {number} [maxConnections]
   */
  constructor(stalls, maxConnections) {
    if (maxConnections !== undefined && !(maxConnections >= 1 && Math.floor(maxConnections) === maxConnections)) {
      throw new RangeError(`maxConnections must be a whole number above 0, not ${maxConnections}`);
    }
    this.maxConnections = maxConnections ?? DEFAULT_MAX_CONNECTIONS;
    this.#stalls = stalls;
    this.#permits = new Semaphore(this.maxConnections);
    this.#isStrict = maxConnections !== undefined;
  }

  /** The number of calls that wait for a permit. */
  get queued() {
    return this.#permits.queued;
  }

  /** @returns {Admitted | undefined} The caller must pass it to `leave`. */
  tryEnter() {
    return this.#permits.tryAcquire() ? this.#admit() : undefined;
  }

  /**
   * @param {Parameters<Semaphore["acquire"]>} wait
   * @returns {Promise<Admitted | undefined>} The caller must pass it to `leave`.
   */
  async enter(...wait) {
    return (await this.#acquire(...wait)) ? this.#admit() : undefined;
  }

  /** @param {Admitted} call */
  leave(call) {
    if (this.#holders.delete(call)) this.#permits.release();
    else this.#stuckCalls--;
  }

  /**
   * Waits for `ms`, and then until `call` may send its next request or `stop` aborts.
   * @param {Admitted} call
   * @param {number} ms
   * @param {Stop} stop
   * @returns {Promise<void>}
   */
  async backOff(call, ms, stop) {
    call.isBackingOff = true;
    await sleep(ms, stop);
    call.isBackingOff = false;
    if (!this.#isStrict || this.#holders.has(call)) return;
    // Its timeout is running, unlike those of the calls in the queue.
    if (await this.#acquire(() => Infinity, { signal: stop, isUrgent: true })) {
      this.#stuckCalls--;
      this.#holders.add(call);
    }
  }

  /**
   * Records that the cluster has answered `call`.
   * @param {Admitted} call
   */
  recordAnswer({ sequence, startedAt }) {
    this.#answeredAt = this.#stalls.now();
    this.#highestAnsweredSequence = Math.max(this.#highestAnsweredSequence, sequence);
    this.#meanLatencyMs += (this.#answeredAt - startedAt - this.#meanLatencyMs) * LATENCY_WEIGHT;
  }

  /** @returns {Admitted} */
  #admit() {
    const call = { sequence: ++this.#lastSequence, startedAt: this.#stalls.now(), isBackingOff: false };
    this.#holders.add(call);
    return call;
  }

  /** @type {Semaphore["acquire"]} */
  async #acquire(leftMs, options) {
    this.#sweeper ??= setInterval(() => this.#sweep(), SWEEP_INTERVAL_MS);
    const hasPermit = await this.#permits.acquire(leftMs, options);
    if (this.queued === 0) {
      clearInterval(this.#sweeper);
      this.#sweeper = undefined;
    }
    return hasPermit;
  }

  /** Passes on the permits of stuck calls. */
  #sweep() {
    const now = this.#stalls.now();
    // If nothing is answered, only a further call shows whether other shards work. The newest is the least likely to belong to
    // the same burst.
    let needsProbe = now - this.#answeredAt >= STUCK_AFTER_MS;
    for (const call of this.#holders) {
      if (this.#stuckCalls >= MAX_STUCK_CALLS) return;
      const ageMs = now - call.startedAt;
      if (ageMs < STUCK_AFTER_MS || (this.#isStrict && !call.isBackingOff)) continue;
      const isStuck = call.sequence < this.#highestAnsweredSequence && ageMs >= STUCK_LATENCY_FACTOR * this.#meanLatencyMs;
      if (!isStuck && !needsProbe) continue;
      this.#holders.delete(call);
      this.#stuckCalls++;
      this.#permits.release(needsProbe ? "newest" : "oldest");
      needsProbe = false;
    }
  }
}

module.exports = { InFlight };
