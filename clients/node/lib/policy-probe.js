// Learns whether a policy is billed or has permits, which middleware must know before its first check. A peek's header says so.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Transport } from "./transport.js" */

const { limitBody } = require("./bodies.js");

/** An answer can lack the header, as from a gateway of version 0.7.0. */
const PROBE_INTERVAL_MS = 60_000;
const MAX_POLICIES = 4096;

class PolicyProbe {
  #transport;
  /** @type {Map<string, { answeredAt?: number, pending?: Promise<void> }>} */
  #probes = new Map();

  /** @param {Transport} transport */
  constructor(transport) {
    this.#transport = transport;
  }

  /**
   * Asks about the unknown policies among `limits`.
   * @param {Api.Limit[]} limits
   * @returns {Promise<unknown> | undefined} Undefined if there is nothing to wait for. It never rejects.
   */
  learn(limits) {
    const { policies, breaker } = this.#transport;
    const awaited = [];
    for (const limit of limits) {
      if (policies.has(limit.policy)) continue;
      if (this.#probes.size >= MAX_POLICIES) this.#probes.clear();
      const probe = this.#probes.get(limit.policy) ?? {};
      this.#probes.set(limit.policy, probe);
      if (performance.now() - (probe.answeredAt ?? -Infinity) < PROBE_INTERVAL_MS) continue;
      // After an error, the next request asks again, and its check reports the fault.
      probe.pending ??= this.#transport
        .probe([limitBody({ ...limit, cost: 0 })])
        .then(() => void (probe.answeredAt = performance.now()), () => {})
        .finally(() => (probe.pending = undefined));
      if (probe.answeredAt === undefined && !breaker.isOpen) awaited.push(probe.pending);
    }
    return awaited.length > 0 ? Promise.all(awaited) : undefined;
  }
}

module.exports = { PolicyProbe };
