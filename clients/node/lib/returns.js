// The refunds, releases and late charges that middleware has under way. A request waits for those of its keys, so that an immediate
// retry finds its units although no response waits for them. Closing the client waits for all.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Breaker } from "./breaker.js" */

const { limitName } = require("./keys.js");
const { within } = require("./time.js");

/** The longest that a request waits for a refund or a release, which then goes on in the background. */
const RETURN_WAIT_MS = 1000;

class Returns {
  #breaker;
  /** @type {Map<string, Promise<unknown>>} */
  #pending = new Map();

  /** @param {Breaker} breaker */
  constructor(breaker) {
    this.#breaker = breaker;
  }

  /**
   * @param {Api.Limit[]} limits
   * @param {Promise<unknown>} work It must not reject.
   * @returns {void}
   */
  add(limits, work) {
    for (const name of limits.map(limitName)) {
      const all = Promise.all([work, this.#pending.get(name)]).then(() => {
        if (this.#pending.get(name) === all) this.#pending.delete(name);
      });
      this.#pending.set(name, all);
    }
  }

  /**
   * @param {Api.Limit[]} limits
   * @returns {Promise<unknown> | undefined} Undefined if there is nothing to wait for.
   */
  of(limits) {
    if (this.#pending.size === 0 || this.#breaker.isOpen) return undefined;
    const pending = limits.flatMap((limit) => this.#pending.get(limitName(limit)) ?? []);
    return pending.length > 0 ? within(Promise.all(pending), RETURN_WAIT_MS) : undefined;
  }

  /** @returns {Promise<unknown>} */
  all() {
    return Promise.all(this.#pending.values());
  }
}

module.exports = { RETURN_WAIT_MS, Returns };
