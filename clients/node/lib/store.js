// A store for express-rate-limit. That library compares the count with its limit, so by default the cluster only counts.
// With `aligned` the cluster gets the real limit, so that it can grant from escrow, and deny without a log entry.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { Client, GIVE_BACK } = require("./client.js");
const { QuorateError } = require("./error.js");
const { bounded, ifShort } = require("./keys.js");
const { CLIENT, flag, only } = require("./options.js");

/** The policy in deploy/adapter-policy.toml. */
const DEFAULT_POLICY = "counters";
/** The largest limit that a caller may supply. Checks are batched, and adjustments are not. */
const NO_LIMIT = 1e12;
/** The suffixes of the policies in deploy/adapter-policy-aligned.toml, by the window's milliseconds. */
const ALIGNED_WINDOWS = new Map([
  [1000, "1s"],
  [10_000, "10s"],
  [60_000, "1m"],
  [300_000, "5m"],
  [600_000, "10m"],
  [900_000, "15m"],
  [3_600_000, "1h"],
  [86_400_000, "1d"],
]);

/**
 * @typedef {object} LimiterOptions The options that the library passes to `init`.
 * @property {number} windowMs
 * @property {unknown} [limit]
 * @property {unknown} [max] The name of `limit` before version 7.
 * @property {boolean} [skipFailedRequests]
 * @property {boolean} [skipSuccessfulRequests]
 */

/**
 * Returns the limit, if the cluster can enforce it in an aligned window.
 * @param {LimiterOptions} options
 * @returns {number | undefined}
 */
function alignedLimit({ windowMs, max, limit = max, skipFailedRequests, skipSuccessfulRequests }) {
  // The library may then decrement after a denial. If that was not counted, each denial would admit another request.
  if (skipFailedRequests || skipSuccessfulRequests) return undefined;
  // A function needs the request, which a store never sees.
  if (typeof limit !== "number" || !ALIGNED_WINDOWS.has(windowMs)) return undefined;
  return limit >= 0 && limit <= NO_LIMIT ? Math.floor(limit) : undefined;
}

/**
 * @param {Api.Decision} decision
 * @param {number} [limit] The limit of an aligned window.
 * @returns {Api.Hits}
 */
function hits({ allowed, decidedBy, used, resetAfterMs = 0 }, limit) {
  if (decidedBy === "local" || decidedBy === "fail_open") {
    throw new QuorateError("unavailable", "the cluster gave no count", { mayHaveCharged: true });
  }
  // Without a limit, only an operator's override denies.
  const denied = limit === undefined ? NO_LIMIT : limit + 1;
  // A key that no limit applies to has no count, and the library needs at least 1.
  return { totalHits: allowed ? (used ?? 1) : denied, resetTime: new Date(Date.now() + resetAfterMs) };
}

/** @implements {Api.QuorateStore} */
class QuorateStore {
  #client;
  #policy;
  /** @type {number | undefined} */
  #windowMs;
  #wantsAligned;
  /** @type {number | undefined} Set only if the store counts in aligned windows. */
  #limit;

  /** @param {Api.StoreOptions | string} [options] */
  constructor(options = {}) {
    const settings = typeof options === "string" ? { url: options } : options;
    const { client, policy, prefix, aligned, ...others } = only(settings, CLIENT, ["client", "policy", "prefix", "aligned"]);
    this.#wantsAligned = flag({ aligned }, "aligned", false);
    this.#client = client ?? new Client(others);
    this.#policy = policy ?? DEFAULT_POLICY;
    this.prefix = prefix ?? "rl:";
  }

  /**
   * @param {LimiterOptions} options
   * @returns {void}
   */
  init(options) {
    this.#windowMs = Math.ceil(options.windowMs);
    this.#limit = this.#wantsAligned ? alignedLimit(options) : undefined;
  }

  /** @type {Api.QuorateStore["get"]} */
  async get(key) {
    const limit = this.#limit;
    const decision = await this.#call(key, (policy, name) =>
      this.#client.peek(policy, name, { cost: 0, limit, onUnavailable: "throw" }),
    );
    const found = hits(decision, limit);
    return decision.used ? found : undefined;
  }

  /** @type {Api.QuorateStore["increment"]} */
  async increment(key) {
    const limit = this.#limit;
    const windowMs = limit === undefined ? this.#window() : undefined;
    const decision = await this.#call(key, (policy, name) =>
      this.#client.check(policy, name, { limit: limit ?? NO_LIMIT, windowMs, onUnavailable: "throw" }),
    );
    return hits(decision, limit);
  }

  /** @type {Api.QuorateStore["decrement"]} */
  async decrement(key) {
    try {
      await this.#call(key, async (policy, name) => {
        if (this.#client instanceof Client) await this.#client[GIVE_BACK](policy, name);
        else await this.#client.adjust(policy, name, -1);
      });
    } catch (error) {
      // The library calls this after the response and ignores the promise, so a rejection would end the process.
      console.warn(`quorate: a request stays counted, because it could not be given back: ${error}`);
    }
  }

  /** @type {Api.QuorateStore["resetKey"]} */
  async resetKey(key) {
    await this.#call(key, (policy, name) => this.#client.reset(policy, name));
  }

  /** @returns {number} */
  #window() {
    if (this.#windowMs === undefined) throw new TypeError("the store has no window; pass it to rateLimit(), or call init()");
    return this.#windowMs;
  }

  /**
   * Calls `send` with the policy and the name of the key's counter.
   * @template T
   * @param {string} key
   * @param {(policy: string, name: string) => Promise<T>} send
   * @returns {Promise<T>}
   */
  async #call(key, send) {
    const suffix = this.#wantsAligned ? ALIGNED_WINDOWS.get(this.#window()) : undefined;
    const name = ifShort(this.prefix + key) ?? (await bounded(this.prefix + key));
    const isAligned = this.#limit !== undefined;
    try {
      return await send(isAligned ? `${this.#policy}-${suffix}` : this.#policy, name);
    } catch (cause) {
      if (!(cause instanceof QuorateError && cause.code === "unknown_policy")) throw cause;
      if (!isAligned && this.#policy !== DEFAULT_POLICY) throw cause;
      const advice = isAligned
        ? "the option `aligned` needs the policies of deploy/adapter-policy-aligned.toml"
        : "apply deploy/adapter-policy.toml, which has the store's default policy";
      throw new QuorateError(cause.code, `${advice}: ${cause.message}`, { mayHaveCharged: cause.mayHaveCharged, cause });
    }
  }
}

module.exports = { QuorateStore };
