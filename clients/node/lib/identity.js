// The request ID or idempotency key by which the cluster recognizes the attempts of one call.
//
// Invariant: all attempts of a call that may have been executed have the same kind of identity.
"use strict";
/** @import * as Api from "../types.d.ts" */

/** How long generated identities are keys after a refusal, before request IDs are tried again. */
const PROBE_INTERVAL_MS = 300_000;
const DEFAULT_TTL_MS = 600_000;
const SHORTEST_TTL_MS = 10_000;
const LONGEST_TTL_MS = 86_400_000;
/** The refusals of a gateway without request IDs, and of a cluster without them. */
const UNSUPPORTED = ["malformed", "unsupported"];

/**
 * @typedef {object} SharedState The state that all calls of a client share.
 * @property {boolean} proxyRetries
 * @property {number} usesKeysUntil A time of `performance.now`.
 */

class Identity {
  #shared;
  #text;
  #isKey;
  #isGenerated;
  #ttlMs;
  #isRetry;
  #hasFallenBack = false;

  /**
   * Takes the identity from `options`, or generates one.
   * @param {SharedState} shared
   * @param {Api.KeyedOptions} options
   */
  constructor(shared, { requestId, requestTtlMs, retry = false, idempotencyKey }) {
    const key = idempotencyKey ?? undefined;
    if (typeof retry !== "boolean") throw new TypeError(`retry must be a boolean, not ${typeof retry}`);
    if (requestId === undefined) {
      if (requestTtlMs !== undefined || retry) throw new TypeError("requestTtlMs and retry need a requestId");
    } else if (typeof requestId !== "string" || requestId === "") {
      throw new TypeError("a request ID must be a string that is not empty");
    } else if (key !== undefined) {
      throw new TypeError("the call has both a requestId and an idempotencyKey; pass one of them");
    }
    if (requestTtlMs !== undefined && !(requestTtlMs >= SHORTEST_TTL_MS && requestTtlMs <= LONGEST_TTL_MS)) {
      throw new RangeError(`requestTtlMs must be from ${SHORTEST_TTL_MS} to ${LONGEST_TTL_MS}, not ${requestTtlMs}`);
    }
    // `fetch` would fail on a bad header, which would pass for an outage.
    if (key !== undefined && !/^[ -~]+$/.test(key)) {
      throw new TypeError("an idempotency key must consist of printable ASCII characters");
    }
    this.#shared = shared;
    this.#text = requestId ?? key ?? crypto.randomUUID();
    this.#isGenerated = requestId === undefined && key === undefined;
    this.#isKey = this.#isGenerated ? performance.now() < shared.usesKeysUntil : key !== undefined;
    this.#ttlMs = requestTtlMs;
    this.#isRetry = retry || shared.proxyRetries;
    /** An attempt that arrives after the stored answer has expired would be charged again. */
    this.longestTimeoutMs = (requestTtlMs ?? DEFAULT_TTL_MS) / 2;
  }

  /**
   * Returns whether `options` say anything about the identity.
   * @param {Api.KeyedOptions} options
   * @returns {boolean}
   */
  static isIn({ requestId, requestTtlMs, retry, idempotencyKey }) {
    return Boolean(retry) || [requestId, requestTtlMs, idempotencyKey ?? undefined].some((one) => one !== undefined);
  }

  /**
   * Returns the headers and the members of the body that identify an attempt.
   * @param {boolean} isResent
   * @returns {{ headers?: Record<string, string>, members?: object }}
   */
  attempt(isResent) {
    if (this.#isKey) return { headers: { "idempotency-key": this.#text } };
    const retry = isResent || this.#isRetry || undefined;
    return { members: { request_id: this.#text, request_ttl_ms: this.#ttlMs, retry } };
  }

  /**
   * Returns whether `error` may mean that this gateway cannot serve the call's request ID.
   * @param {Api.QuorateError} error
   * @returns {boolean}
   */
  isRefusedBy(error) {
    return !this.#isKey && UNSUPPORTED.includes(error.code);
  }

  /**
   * Turns a generated request ID into a key, if `error` may be its refusal and no attempt can have been executed.
   * @param {Api.QuorateError} error Its `mayHaveCharged` must cover all attempts.
   * @returns {boolean} Whether the identity has changed.
   */
  fallBack(error) {
    // A proxy may have reached a newer gateway before the one that refused.
    if (this.#isKey || !this.#isGenerated || error.mayHaveCharged || this.#shared.proxyRetries) return false;
    // Nodes that authenticate their callers forbid the calls that they do not know.
    if (!this.isRefusedBy(error) && error.code !== "forbidden") return false;
    this.#isKey = true;
    this.#hasFallenBack = true;
    return true;
  }

  /**
   * Records that the call has an answer. Only that shows that a refusal was about the request ID.
   * @returns {void}
   */
  recordAnswer() {
    if (this.#hasFallenBack) this.#shared.usesKeysUntil = performance.now() + PROBE_INTERVAL_MS;
  }
}

module.exports = { Identity };
