// The request ID or idempotency key by which the cluster recognizes the attempts of one call.
//
// Invariant: a call drops its identity only if none of its attempts can have been executed.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Superseded } from "./attempt-number.js" */
/** @import { Answer } from "./transport.js" */

const { AttemptNumber, tookEffect } = require("./attempt-number.js");
const { sha256 } = require("./keys.js");

const DEFAULT_TTL_MS = 600_000;
/** An optional ID only has to outlast its call and its refund. */
const OPTIONAL_TTL_MS = 60_000;
const SHORTEST_TTL_MS = 10_000;
const LONGEST_TTL_MS = 86_400_000;
const REFUND_IF_LATE = { "quorate-refund-if-late": "true" };
/** The errors that come only after the call's record was read. */
const CONCLUSIVE = ["idempotency_key_reused", "full", "cost_above_max", "unknown_policy"];

/**
 * @typedef {object} SharedState The state that all calls of a client share.
 * @property {boolean} proxyRetries
 * @property {boolean} keepDenials
 */

/**
 * @typedef {object} Purpose
 * @property {boolean} [isOptional] Whether the call goes on without an identity if the shard has no memory for its answer.
 * @property {boolean} [isDeferred] Whether the first attempt has no identity, and asks the gateway to refund a late grant.
 * @property {boolean} [isRefundedLater] Whether an optional ID must also outlast the work that follows the call.
 * @property {number} [waitMs] How long the call may wait. Its answers are kept that much longer.
 * @property {Superseded[]} [supersedes] If present, a call with the application's request ID gets an attempt number.
 */

class Identity {
  #shared;
  #text;
  #isKey;
  #isOptional;
  #ttlMs;
  /** Whether even the first attempt has its denial stored, so that a late copy is not charged. */
  #keepsDenial;
  /** Whether the caller or a proxy may have made an attempt that this client has not seen. */
  #hasUnseenAttempt;
  #hasDroppedId = false;
  /** Whether an attempt has failed after it may have been executed, and none has been answered since. */
  mayHaveCharged = false;
  /** Whether a proxy may have sent a copy with this call's attempt number, which no error of the gateway covers. */
  mayBeCopied = false;
  /**
   * Whether the call's attempt number has taken effect, if an answer has shown that.
   * @type {boolean | undefined}
   */
  numberTookEffect;
  /** The place of this ID in the chain of successors. */
  position = 1;

  /**
   * Takes the identity from `options`, or generates one.
   * @param {SharedState} shared
   * @param {Api.KeyedOptions} options
   * @param {Purpose} [purpose]
   */
  constructor(shared, { requestId, requestTtlMs, retry = false, idempotencyKey }, purpose = {}) {
    const { isOptional = false, isDeferred = false, isRefundedLater = false, waitMs, supersedes } = purpose;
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
    this.#text = requestId ?? key;
    this.isGenerated = requestId === undefined && key === undefined;
    this.number = supersedes && requestId !== undefined ? new AttemptNumber(supersedes) : undefined;
    this.#isKey = key !== undefined;
    this.#isOptional = isOptional;
    this.isDeferred = isDeferred;
    this.#ttlMs = isOptional && !isRefundedLater ? OPTIONAL_TTL_MS : requestTtlMs;
    if (waitMs) this.#ttlMs = Math.min((requestTtlMs ?? DEFAULT_TTL_MS) + waitMs, LONGEST_TTL_MS);
    this.#keepsDenial = retry || shared.proxyRetries || (this.isGenerated && shared.keepDenials && !isOptional);
    this.#hasUnseenAttempt = retry;
    /** An attempt that arrives after the stored answer has expired would be charged again. */
    this.longestTimeoutMs = (this.#ttlMs ?? DEFAULT_TTL_MS) / 2;
  }

  /** The ID or the key. A generated one is made when it is first sent, which most of middleware's never are. */
  get text() {
    return (this.#text ??= crypto.randomUUID());
  }

  /** Whether the attempts carry no identity, and so are not safe to repeat. */
  get isDropped() {
    return this.isDeferred || this.#hasDroppedId;
  }

  /**
   * Returns the request ID that follows this one when it is spent. The clients of all languages derive the same one.
   * @returns {Promise<Identity>}
   */
  async successor() {
    const requestId = `after:${await sha256(this.text)}`;
    const next = new Identity(this.#shared, { requestId, requestTtlMs: this.#ttlMs, retry: this.#hasUnseenAttempt });
    next.number = this.number;
    next.position = this.position + 1;
    return next;
  }

  /**
   * Returns whether `options` say anything about the identity.
   * @param {Api.KeyedOptions} options
   * @returns {boolean}
   */
  static isIn({ requestId, requestTtlMs, retry, idempotencyKey }) {
    return Boolean(retry) || requestId !== undefined || requestTtlMs !== undefined || (idempotencyKey ?? undefined) !== undefined;
  }

  /**
   * Returns the headers and the members of the body that identify an attempt.
   * @param {boolean} isInDoubt Whether an earlier attempt may have been executed.
   * @returns {{ headers?: Record<string, string>, members?: object }}
   */
  attempt(isInDoubt) {
    if (this.isDeferred) return { headers: REFUND_IF_LATE };
    if (this.isDropped) return {};
    if (this.#isKey) return { headers: { "idempotency-key": this.text } };
    const retry = isInDoubt || this.#keepsDenial || undefined;
    // Without this header, `retry` would make even the error of a first attempt say that it may have charged.
    const headers = { "quorate-attempt-only": "true", ...this.number?.headers(this.position) };
    return { headers, members: { request_id: this.text, request_ttl_ms: this.#ttlMs, retry } };
  }

  /**
   * Drops an optional request ID, if `error` says that the shard has no memory for it and no attempt can have been executed.
   * @param {Api.QuorateError} error Its `mayHaveCharged` must cover all attempts.
   * @returns {boolean} Whether the call is worth another attempt.
   */
  dropId(error) {
    if (!this.#isOptional || this.isDropped || error.code !== "full" || error.mayHaveCharged) return false;
    this.#hasDroppedId = true;
    return true;
  }

  /**
   * Stops asking for a stored denial, if `error` may mean that those fill their quota. The error is not stored either, so
   * it is no safer than a denial without a record.
   * @param {Api.QuorateError} error Its `mayHaveCharged` must cover all attempts.
   * @returns {boolean} Whether the call is worth another attempt.
   */
  skipDenial(error) {
    const isOptional = this.#keepsDenial && this.isGenerated && !this.#shared.proxyRetries;
    if (!isOptional || error.code !== "full" || error.mayHaveCharged) return false;
    this.#keepsDenial = false;
    return true;
  }

  /**
   * Marks the call's final `error` as possibly charged, if it leaves the outcome of an unseen attempt open.
   * @param {{ code: string, message: string, mayHaveCharged: boolean }} error
   * @returns {void}
   */
  coverEarlierAttempts(error) {
    if (!this.#hasUnseenAttempt || error.mayHaveCharged || CONCLUSIVE.includes(error.code)) return;
    const message = error.message.replace(/nothing was (charged|changed)/g, "this attempt $1 nothing");
    error.message = `${message}; an earlier attempt may have been charged`;
    error.mayHaveCharged = true;
  }

  /**
   * Records that an attempt has reached a gateway, or the proxy in front of it.
   * @returns {void}
   */
  recordDelivery() {
    this.#hasUnseenAttempt ||= this.#shared.proxyRetries;
    this.mayBeCopied = this.#shared.proxyRetries && this.number !== undefined;
  }

  /**
   * Records that the call has an answer.
   * @param {Answer} answer
   * @returns {void}
   */
  recordAnswer(answer) {
    // If the gateway has answered in place of the cluster, that may still execute the call.
    this.mayHaveCharged = answer.body.degraded === true;
    if (this.number) this.numberTookEffect = tookEffect(answer);
  }
}

module.exports = { Identity, REFUND_IF_LATE };
