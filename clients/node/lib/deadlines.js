// Lets calls that would time out at nearly the same time share one timer, and so one batch.
//
// Invariant: sharing never shortens a call's timeout.
"use strict";
/** @import { Stalls } from "./stalls.js" */

const { Stop } = require("./stop.js");

/** A call shares a deadline that is this close to its own, both as a share of its timeout and in milliseconds. */
const SLACK_SHARE = 0.01;
const LONGEST_SLACK_MS = 25;

class Deadline extends Stop {
  calls = 1;

  /**
   * @param {Stalls} stalls
   * @param {number} timeoutMs
   * @param {number} leftMs
   */
  constructor(stalls, timeoutMs, leftMs) {
    super();
    this.timeoutMs = timeoutMs;
    this.firstEndsAt = stalls.now() + leftMs;
    /** How much later than the first call the last one times out. */
    this.extraMs = 0;
    /** @type {() => void} */
    this.cancelTimer = stalls.setTimer(() => {
      if (this.extraMs < 1) this.abort();
      else this.cancelTimer = stalls.setTimer(() => this.abort(), this.extraMs);
    }, leftMs);
  }
}

class Deadlines {
  #stalls;
  /**
   * The latest shared deadline for each timeout, while it has calls.
   * @type {Map<number, Deadline>}
   */
  #shared = new Map();

  /** @param {Stalls} stalls */
  constructor(stalls) {
    this.#stalls = stalls;
  }

  /**
   * Returns a deadline that aborts in `leftMs`. The caller must release it.
   * @param {number} timeoutMs The call's whole timeout.
   * @param {number} leftMs
   * @param {boolean} isShared If not, the caller may abort it early.
   * @returns {Deadline}
   */
  acquire(timeoutMs, leftMs, isShared) {
    const latest = isShared ? this.#shared.get(timeoutMs) : undefined;
    if (latest && !latest.aborted) {
      const extraMs = this.#stalls.now() + leftMs - latest.firstEndsAt;
      if (Math.abs(extraMs) <= Math.min(leftMs * SLACK_SHARE, LONGEST_SLACK_MS)) {
        latest.extraMs = Math.max(latest.extraMs, extraMs);
        latest.calls++;
        return latest;
      }
    }
    const deadline = new Deadline(this.#stalls, timeoutMs, leftMs);
    if (isShared) this.#shared.set(timeoutMs, deadline);
    return deadline;
  }

  /** @param {Deadline} deadline */
  release(deadline) {
    if (--deadline.calls > 0) return;
    deadline.cancelTimer();
    if (this.#shared.get(deadline.timeoutMs) === deadline) this.#shared.delete(deadline.timeoutMs);
  }
}

module.exports = { Deadlines };
