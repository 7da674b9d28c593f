// The units that this client's open reservations hold. A waiter that their settlement could help keeps its place in line.
//
// This is a hint: a forgotten reservation can change the order of waiters, but never a decision.
"use strict";
/** @import * as Api from "../../types.d.ts" */

const { limitName } = require("./units.js");

const MAX_RESERVATIONS = 4096;
/** A gateway may repeat a cached denial for a second after the units have been freed. */
const CACHED_DENIAL_MS = 1000;

class Holds {
  /** @type {Map<string, { parts: { name: string, units: number }[], until: number }>} */
  #byHandle = new Map();

  /**
   * @param {readonly Api.ReservedLimit[]} limits
   * @param {Api.Decision} decision
   * @param {number} ttlMs
   * @returns {void}
   */
  open(limits, { handle, ended }, ttlMs) {
    if (!handle || ended) return;
    if (this.#byHandle.size >= MAX_RESERVATIONS) {
      const latestFirst = [...this.#byHandle].sort(([, a], [, b]) => b.until - a.until);
      this.#byHandle = new Map(latestFirst.slice(0, MAX_RESERVATIONS / 2));
    }
    const parts = limits.filter((one) => !one.fixed).map((one) => ({ name: limitName(one), units: one.cost ?? 1 }));
    this.#byHandle.set(handle, { parts, until: performance.now() + ttlMs });
  }

  /**
   * @param {string} handle
   * @returns {void}
   */
  close(handle) {
    const hold = this.#byHandle.get(handle);
    if (hold) hold.until = Math.min(hold.until, performance.now() + CACHED_DENIAL_MS);
  }

  /**
   * Returns the units of a limit that may count in the answer to a call that was sent at `askedAt`.
   * @param {string} name
   * @param {number} askedAt
   * @returns {number}
   */
  units(name, askedAt) {
    let sum = 0;
    for (const { parts, until } of this.#byHandle.values()) {
      if (until < askedAt) continue;
      for (const part of parts) sum += part.name === name ? part.units : 0;
    }
    return sum;
  }
}

module.exports = { Holds };
