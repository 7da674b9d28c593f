// A store for express-rate-limit and express-slow-down. A hit is a check with the library's limit, so that the cluster sees
// denials, and applies blocks and overrides. The library only compares a count with its limit, so each verdict becomes a count.
//
// By default an adjustment counts a hit that exceeds the limit. With `aligned` it stays uncounted, and needs no log entry.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { ADJUST_UNSTORED, Client } = require("./client.js");
const { DenialCounts } = require("./denial-counts.js");
const { QuorateError } = require("./error.js");
const { bounded, ifShort } = require("./keys.js");
const { warnOfCharge } = require("./lost-refund.js");
const { CLIENT, flag, only } = require("./options.js");
const { errorText } = require("./warn.js");

/** The policy in deploy/adapter-policy.toml. */
const DEFAULT_POLICY = "counters";
const DEFAULT_PREFIX = "rl:";
/** The largest limit that a caller may supply. It stands in for an unknown limit, and is the count of a blocked key. */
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
 * @property {unknown} [max] The library's other name for `limit`.
 * @property {boolean} [skipFailedRequests]
 * @property {boolean} [skipSuccessfulRequests]
 */

/**
 * Returns the limit, if the cluster can enforce it.
 * @param {LimiterOptions} options
 * @returns {number | undefined}
 */
function knownLimit({ max, limit = max }) {
  // A function needs the request, which a store never sees. express-slow-down has the limit 0, and denies nothing.
  return typeof limit === "number" && limit > 0 && limit <= NO_LIMIT ? Math.floor(limit) : undefined;
}

/**
 * The settings of the limiter that counts under the default prefix, by policy.
 * @type {Map<string, string>}
 */
const firstSettings = new Map();

/**
 * Returns the prefix of a store that was given none. Limiters with different settings get different ones.
 * @param {string} policy
 * @param {string} settings
 * @returns {string}
 */
function defaultPrefix(policy, settings) {
  if (!firstSettings.has(policy)) firstSettings.set(policy, settings);
  return firstSettings.get(policy) === settings ? DEFAULT_PREFIX : `${DEFAULT_PREFIX}${settings}:`;
}

/**
 * Returns the verdict of the decision's only limit, which can deny in shadow mode too.
 * @param {Api.Decision} decision
 * @returns {Api.Verdict & { shadow?: boolean }}
 */
function verdictOf(decision) {
  if (decision.decidedBy === "local" || decision.decidedBy === "fail_open") {
    throw new QuorateError("unavailable", "the cluster gave no count", { mayHaveCharged: true });
  }
  return decision.limits?.[0] ?? decision;
}

/**
 * Returns whether a denial comes from a block or a ban, or has another cause than the count.
 * @param {Api.Verdict} denial
 * @returns {boolean}
 */
function isLockedOut({ reason, used = 0, limit = 0 }) {
  return reason === "block" || limit === 0 || used < limit;
}

/**
 * @param {number} totalHits
 * @param {number} [resetAfterMs]
 * @returns {Api.Hits}
 */
function hits(totalHits, resetAfterMs = 0) {
  return { totalHits, resetTime: new Date(Date.now() + resetAfterMs) };
}

/** @implements {Api.QuorateStore} */
class QuorateStore {
  #client;
  #policy;
  #hasOwnPrefix;
  /** @type {number | undefined} */
  #windowMs;
  #wantsAligned;
  #isAligned = false;
  /** Whether the library may decrement after a denial. If that was not counted, it would admit another request. */
  #decrements = false;
  /** @type {number | undefined} */
  #limit;
  #denials = new DenialCounts();

  /** @param {Api.StoreOptions | string} [options] */
  constructor(options = {}) {
    const settings = typeof options === "string" ? { url: options } : options;
    const { client, policy, prefix, aligned, ...others } = only(settings, CLIENT, ["client", "policy", "prefix", "aligned"]);
    this.#wantsAligned = flag({ aligned }, "aligned", false);
    this.#client = client ?? new Client(others);
    this.#policy = policy ?? DEFAULT_POLICY;
    this.prefix = prefix ?? DEFAULT_PREFIX;
    this.#hasOwnPrefix = this.prefix === prefix;
  }

  /**
   * @param {LimiterOptions} options
   * @returns {void}
   */
  init(options) {
    this.#windowMs = Math.ceil(options.windowMs);
    this.#limit = knownLimit(options);
    if (!this.#hasOwnPrefix) this.prefix = defaultPrefix(this.#policy, `${this.#limit ?? "any"}/${this.#windowMs}`);
    this.#decrements = Boolean(options.skipFailedRequests || options.skipSuccessfulRequests);
    this.#isAligned = this.#wantsAligned && this.#limit !== undefined && !this.#decrements && ALIGNED_WINDOWS.has(options.windowMs);
  }

  /** @type {Api.QuorateStore["get"]} */
  async get(key) {
    const decision = await this.#call(key, (policy, name) =>
      this.#client.peek(policy, name, { cost: 0, limit: this.#limit, onUnavailable: "throw" }),
    );
    const verdict = verdictOf(decision);
    return verdict.used ? hits(this.#shifted(verdict.used, verdict), verdict.resetAfterMs) : undefined;
  }

  /** @type {Api.QuorateStore["increment"]} */
  async increment(key) {
    const limit = this.#limit ?? NO_LIMIT;
    const windowMs = this.#isAligned ? undefined : this.#window();
    return this.#call(key, async (policy, name) => {
      const verdict = verdictOf(await this.#client.check(policy, name, { limit, windowMs, onUnavailable: "throw" }));
      if (!verdict.allowed && !(verdict.shadow && this.#isAligned)) return this.#countDenial(policy, name, verdict);
      // A key that no limit applies to has no count, and the library needs at least 1.
      return hits(this.#shifted(verdict.used ?? 1, verdict), verdict.resetAfterMs);
    });
  }

  /** @type {Api.QuorateStore["decrement"]} */
  async decrement(key) {
    try {
      await this.#call(key, (policy, name) => this.#adjust(policy, name, -1));
    } catch (error) {
      // The library calls this after the response and ignores the promise, so a rejection would end the process.
      warnOfCharge(this.#client, "decrement", [], `the store could not give it back: ${errorText(error)}`);
    }
  }

  /** @type {Api.QuorateStore["resetKey"]} */
  async resetKey(key) {
    await this.#call(key, async (policy, name) => {
      await this.#client.reset(policy, name);
      this.#denials.delete(name);
    });
  }

  /**
   * Returns the count that is as far from the library's limit as `used` is from the key's, which an override can change.
   * @param {number} used
   * @param {Api.Verdict & { shadow?: boolean }} verdict
   * @returns {number}
   */
  #shifted(used, { limit, shadow }) {
    return this.#limit === undefined || limit === undefined || shadow ? used : Math.max(1, used + this.#limit - limit);
  }

  /**
   * @param {string} policy
   * @param {string} name
   * @param {Api.Verdict & { shadow?: boolean }} denial
   * @returns {Promise<Api.Hits>}
   */
  async #countDenial(policy, name, denial) {
    const windowMs = this.#window();
    // A ban has no end, and its callers should not come back at once.
    const resetAfterMs = denial.resetAfterMs || windowMs;
    // Without a limit, only an operator denies.
    const isFinal = !denial.shadow && (this.#limit === undefined || isLockedOut(denial));
    if (this.#decrements || !(isFinal || this.#isAligned)) {
      try {
        const after = await this.#adjust(policy, name, 1, windowMs);
        // If the window has ended since the denial, this hit is the first of the next.
        if (!isFinal) return hits(this.#shifted(after.used ?? 1, denial), after.resetAfterMs);
      } catch (error) {
        // The denial stands. Under `passOnStoreError`, an error would admit the request.
        if (this.#decrements && !isFinal) throw error;
      }
    }
    if (isFinal) return hits(NO_LIMIT, resetAfterMs);
    const counted = Math.max(this.#shifted(denial.used ?? 0, denial), this.#limit ?? 0);
    return hits(counted + this.#denials.add(name, resetAfterMs, windowMs), resetAfterMs);
  }

  /**
   * @param {string} policy
   * @param {string} name
   * @param {number} units
   * @param {number} [windowMs]
   * @returns {Promise<{ used?: number, resetAfterMs?: number }>}
   */
  #adjust(policy, name, units, windowMs) {
    if (this.#client instanceof Client) return this.#client[ADJUST_UNSTORED](policy, name, units, windowMs);
    return this.#client.adjust(policy, name, units, { windowMs });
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
    const isAligned = this.#isAligned;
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
