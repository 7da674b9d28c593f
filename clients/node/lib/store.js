// A store for express-rate-limit. That library compares the count with its limit, so the cluster only counts.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { Client, GIVE_BACK } = require("./client.js");
const { QuorateError } = require("./error.js");
const { bounded } = require("./keys.js");
const { CLIENT, only } = require("./options.js");

/** The largest limit that a caller may supply. Checks are batched, and adjustments are not. */
const NO_LIMIT = 1e12;

/**
 * @param {Api.Decision} decision
 * @returns {Api.Hits}
 */
function hits({ allowed, decidedBy, used, resetAfterMs = 0 }) {
  if (decidedBy === "local" || decidedBy === "fail_open") {
    throw new QuorateError("unavailable", "the cluster gave no count", { mayHaveCharged: true });
  }
  // Only an operator's override denies. A key that no limit applies to has no count, and the library needs at least 1.
  return { totalHits: allowed ? (used ?? 1) : NO_LIMIT, resetTime: new Date(Date.now() + resetAfterMs) };
}

/** @implements {Api.QuorateStore} */
class QuorateStore {
  #client;
  #policy;
  /** @type {number | undefined} */
  #windowMs;

  /** @param {Api.StoreOptions | string} [options] */
  constructor(options = {}) {
    const settings = typeof options === "string" ? { url: options } : options;
    const { client, policy, prefix, ...others } = only(settings, CLIENT, ["client", "policy", "prefix"]);
    this.#client = client ?? new Client(others);
    this.#policy = policy ?? "counters";
    this.prefix = prefix ?? "rl:";
  }

  /** @type {Api.QuorateStore["init"]} */
  init({ windowMs }) {
    this.#windowMs = Math.ceil(windowMs);
  }

  /** @type {Api.QuorateStore["get"]} */
  async get(key) {
    const decision = await this.#client.peek(this.#policy, await this.#key(key), { cost: 0, onUnavailable: "throw" });
    const found = hits(decision);
    return decision.used ? found : undefined;
  }

  /** @type {Api.QuorateStore["increment"]} */
  async increment(key) {
    const windowMs = this.#windowMs;
    if (windowMs === undefined) throw new TypeError("the store has no window; pass it to rateLimit(), or call init()");
    const name = await this.#key(key);
    return hits(await this.#client.check(this.#policy, name, { limit: NO_LIMIT, windowMs, onUnavailable: "throw" }));
  }

  /** @type {Api.QuorateStore["decrement"]} */
  async decrement(key) {
    try {
      const name = await this.#key(key);
      if (this.#client instanceof Client) await this.#client[GIVE_BACK](this.#policy, name);
      else await this.#client.adjust(this.#policy, name, -1);
    } catch (error) {
      // The library calls this after the response and ignores the promise, so a rejection would end the process.
      console.warn(`quorate: a request stays counted, because it could not be given back: ${error}`);
    }
  }

  /** @type {Api.QuorateStore["resetKey"]} */
  async resetKey(key) {
    await this.#client.reset(this.#policy, await this.#key(key));
  }

  /**
   * @param {string} key
   * @returns {Promise<string>}
   */
  #key(key) {
    return bounded(this.prefix + key);
  }
}

module.exports = { QuorateStore };
