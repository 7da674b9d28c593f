// What the client knows about each policy: how it decides in an outage, and whether it is billed, is a quota, has permits or is a leaky bucket.
//
// Each decision's header `Quorate-Policies` has one item for each limit of the call, such as `open` or `closed;billed`.
"use strict";

const { PolicyCache } = require("./policy-cache.js");

const MAX_POLICIES = 16_384;
/** In an outage, the file is read at most this often. */
const REFRESH_INTERVAL_MS = 1000;

/** @typedef {readonly { policy?: string }[]} Limits */
/** @typedef {{ item: string, onUnavailable: string, isBilled: boolean, isQuota: boolean, hasPermits: boolean, isPaced: boolean }} Traits */

/**
 * @param {unknown} item Unknown parameters are ignored.
 * @returns {Traits | undefined}
 */
function parseItem(item) {
  if (typeof item !== "string") return undefined;
  const [onUnavailable, ...parameters] = item.split(";");
  if (!["open", "local", "closed"].includes(onUnavailable)) return undefined;
  const has = (/** @type {string} */ name) => parameters.includes(name);
  return { item, onUnavailable, isBilled: has("billed"), isQuota: has("quota"), hasPermits: has("permit"), isPaced: has("paced") };
}

class KnownPolicies {
  #cache;
  /** @type {Map<string, Traits>} */
  #traits = new Map();
  /**
   * The items of the file, when this client last read or wrote it.
   * @type {Map<string, unknown>}
   */
  #stored = new Map();
  #refreshedAt = -Infinity;

  /** @param {readonly string[]} urls */
  constructor(urls) {
    this.#cache = new PolicyCache(urls);
    this.#read();
  }

  /**
   * @param {string | undefined} policy
   * @returns {boolean}
   */
  failsOpen(policy = "") {
    return this.#traits.get(policy)?.onUnavailable === "open";
  }

  /** @type {(policy: string) => boolean} */
  has(policy) {
    return this.#traits.has(policy);
  }

  /** @type {(policy: string) => boolean} */
  hasPermits(policy) {
    return this.#traits.get(policy)?.hasPermits ?? false;
  }

  /** @type {(policy: string) => boolean} */
  isPaced(policy) {
    return this.#traits.get(policy)?.isPaced ?? false;
  }

  /**
   * Returns whether `policy` is unknown, or is not billed and takes a day or more to recover.
   * @type {(policy: string) => boolean}
   */
  mayBeQuota(policy) {
    return this.#traits.get(policy)?.isQuota ?? true;
  }

  /** @type {(limits: Limits) => boolean} */
  mayFailClosed(limits) {
    return limits.some(({ policy = "" }) => (this.#traits.get(policy)?.onUnavailable ?? "closed") === "closed");
  }

  /** @type {(limits: Limits) => boolean} */
  isBilled(limits) {
    return limits.some(({ policy = "" }) => this.#traits.get(policy)?.isBilled);
  }

  /**
   * Returns whether all policies are known to be neither billed nor to have permits.
   * @type {(limits: Limits) => boolean}
   */
  arePlain(limits) {
    return limits.every(({ policy = "" }) => {
      const traits = this.#traits.get(policy);
      return traits !== undefined && !traits.isBilled && !traits.hasPermits;
    });
  }

  /** @type {(limits: Limits) => boolean} */
  mayBeBilled(limits) {
    return limits.some(({ policy = "" }) => this.#traits.get(policy)?.isBilled ?? true);
  }

  /**
   * Records the header of a decision about `limits`.
   * @param {Limits} limits
   * @param {string} header
   * @returns {void}
   */
  learn(limits, header) {
    const items = header.split(", ");
    if (items.length !== limits.length) return;
    if (limits.every(({ policy = "" }, index) => this.#traits.get(policy)?.item === items[index])) return;
    const learned = items.map(parseItem);
    if (learned.includes(undefined)) return;
    this.#read();
    for (const [index, { policy = "" }] of limits.entries()) this.#set(policy, learned[index]);
    const all = new Map(Array.from(this.#traits, ([policy, { item }]) => [policy, item]));
    const isStored = Array.from(all).every(([policy, item]) => this.#stored.get(policy) === item);
    if (!isStored && this.#cache.write(all)) this.#stored = all;
  }

  /**
   * Takes over what other workers have learned meanwhile.
   * @returns {void}
   */
  refresh() {
    const now = performance.now();
    if (now - this.#refreshedAt < REFRESH_INTERVAL_MS) return;
    this.#refreshedAt = now;
    this.#read();
  }

  #read() {
    const items = this.#cache.read();
    for (const [policy, item] of items) {
      // An item that has not changed may be older than this client's, if that could not be written.
      if (item !== this.#stored.get(policy)) this.#set(policy, parseItem(item));
    }
    if (items.length > 0) this.#stored = new Map(items);
  }

  /**
   * @param {string} policy
   * @param {Traits | undefined} traits
   */
  #set(policy, traits) {
    if (traits && (this.#traits.size < MAX_POLICIES || this.#traits.has(policy))) this.#traits.set(policy, traits);
  }
}

module.exports = { KnownPolicies };
