// The requests of one call that waits: an `acquire`, or a reservation with `waitMs`.
//
// Invariants: a charge whose outcome is unknown is only ever repeated unchanged. If the call ends without returning a grant,
// its last charge is undone, except that under the application's ID a grant in time stays for the repeat.
"use strict";
/** @import * as Api from "../../types.d.ts" */
/** @import { Charge } from "../charge.js" */
/** @import { Decider } from "../decider.js" */
/** @import { Slots } from "./slots.js" */
/** @import { Waiters } from "./waiters.js" */

const { limitBody, reservedBody } = require("../bodies.js");
const { isInDoubt, mayLackRollback } = require("../charge.js");
const { QuorateError } = require("../error.js");
const { Identity } = require("../identity.js");
const { flag } = require("../options.js");
const { sleep, within } = require("../time.js");

const DEFAULT_WAIT_MS = 10_000;
const OUTAGE_PAUSE_MS = 100;
/** These four are the gateway's. */
const LONGEST_DELAY_MS = 366 * 86_400_000;
const RESERVATION_TTL_MS = 60_000;
const LONGEST_RESERVATION_TTL_MS = 3_600_000;
const CHECK_HANDLE_TTL_MS = 600_000;

/**
 * Returns the denial for a grant whose slot is more than `leftMs` away.
 * @param {Api.Decision} grant
 * @param {number} leftMs
 * @returns {Api.Decision}
 */
function deniedAsLate(grant, leftMs) {
  const { degraded, decidedBy, limit, remaining, used, resetAfterMs, delayMs: retryAfterMs = 0 } = grant;
  const limits = grant.limits.map(({ delayMs = 0, ...one }) => {
    return { ...one, charged: false, ...(delayMs > leftMs && { allowed: false, retryAfterMs: delayMs }) };
  });
  const headers = { ...grant.headers, "retry-after": String(Math.ceil(retryAfterMs / 1000)) };
  return { allowed: false, degraded, decidedBy, limit, remaining, used, resetAfterMs, retryAfterMs, limits, headers };
}

class Wait {
  #decider;
  #slots;
  #route;
  #options;
  #waitMs;
  #until;
  #charged;
  #peeked;
  /** The application's request ID, or the successor that the call has reached. */
  #identity;
  /**
   * The last charge, unless it is known to have been denied. `leftMs` is the time that the call had when it was first sent.
   * @type {{ charge: Charge, leftMs: number, grant?: Api.Decision, answeredAt?: number } | undefined}
   */
  #last;
  /**
   * The last charge that the cluster has decided, if it was denied and its rollback may be unfinished.
   * @type {Charge | undefined}
   */
  #unfinished;

  /**
   * @param {{ decider: Decider, slots: Slots }} client
   * @param {"check" | "reserve"} route
   * @param {readonly Api.ReservedLimit[]} limits
   * @param {Api.AcquireOptions & Api.ReserveOptions} options
   */
  constructor({ decider, slots }, route, limits, options) {
    const { waitMs = DEFAULT_WAIT_MS } = options;
    if (!(waitMs >= 0)) throw new RangeError(`waitMs must be 0 or more, not ${waitMs}`);
    this.#decider = decider;
    this.#slots = slots;
    this.#route = route;
    this.#options = options;
    this.#waitMs = Math.ceil(waitMs);
    this.#until = performance.now() + this.#waitMs;
    this.#charged = limits.map(route === "reserve" ? reservedBody : limitBody);
    this.#peeked = this.#charged.map((one) => ({ ...one, fixed: undefined }));
    this.#identity = Identity.isIn(options) ? decider.identity(options, { waitMs: this.#waitMs, supersedes: ["denied"] }) : undefined;
    this.limits = limits;
    this.content = JSON.stringify(this.#peeked);
    this.signal = options.signal;
    this.waitsForSettlements = flag(options, "waitForSettlements", true);
    /** Whether an earlier call may have the grant already. A peek would not find it. */
    this.mayReplay = this.#identity !== undefined;
    this.isRetry = options.retry === true;
  }

  get leftMs() {
    return Math.max(0, Math.floor(this.#until - performance.now()));
  }

  /**
   * Waits for a grant among `waiters`, and then for its slot.
   * @param {Waiters} waiters
   * @returns {Promise<Api.Decision>}
   */
  async run(waiters) {
    let isKept = this.#identity !== undefined;
    try {
      const result = await waiters.run(this);
      const delayMs = result.ended ? 0 : (result.delayMs ?? 0);
      const leftMs = this.#last?.leftMs ?? Infinity;
      // The cluster cannot always deny a late slot: under an ID `max_delay_ms` is constant, and a proxy may drop a reservation's bound.
      const isLate = delayMs > leftMs && !(this.#identity && result.replayed);
      if (isLate) isKept = false;
      else if (delayMs > 0) await sleep(delayMs, this.signal);
      this.signal?.throwIfAborted();
      if (isLate) return deniedAsLate(result, leftMs);
      delete result.delayMs;
      isKept ||= result.allowed;
      return result;
    } catch (error) {
      this.signal?.throwIfAborted();
      throw error;
    } finally {
      if (this.#unfinished) void this.#decider.refunds.undo(this.#unfinished);
      if (!isKept) await this.#undo();
    }
  }

  /** @returns {Promise<Api.Decision>} */
  peek() {
    const body = { limits: this.#peeked, max_delay_ms: Math.min(this.leftMs, LONGEST_DELAY_MS) };
    return this.#decider.decide({ route: "peek", body, isReadOnly: true }, this.#peeked, this.#options);
  }

  /**
   * Charges the limits if they allow it. It peeks first, so that waiting starts no block and stores no denial.
   * @returns {Promise<Api.Decision>}
   */
  async attempt() {
    const peeked = this.mayReplay ? undefined : await this.peek();
    if (peeked && (!peeked.allowed || peeked.decidedBy === "on_unavailable")) return peeked;
    for (;;) {
      this.signal?.throwIfAborted();
      this.mayReplay = this.#identity !== undefined;
      const result = await this.#slots.track(this.#charge(peeked));
      if (result && (!this.#identity || result.allowed || result.degraded)) return result;
      if (result && !result.replayed) {
        this.mayReplay = false;
        return result;
      }
      // Only a repeat of this ID would finish an interrupted rollback.
      if (result && this.#unfinished) return result;
      this.#identity = await this.#identity?.successor();
    }
  }

  /**
   * Returns whether the call is a reservation that may take a slot of a leaky bucket.
   * @param {Api.Decision | undefined} peeked
   * @returns {boolean}
   */
  #isPaced(peeked) {
    if (this.#route !== "reserve") return false;
    // Only a peek shows a leaky bucket. Without one, any fixed limit may be one.
    if (this.#identity) return this.limits.some((one) => one.fixed);
    return Boolean(peeked?.limits.some((one) => one.delayMs !== undefined && !one.shadow));
  }

  /**
   * Returns the body of a charge. Under the application's ID, it is the same in every attempt and every repeat.
   * @param {Api.Decision | undefined} peeked
   * @param {number} leftMs
   * @returns {object}
   */
  #body(peeked, leftMs) {
    const { refundable, ttlMs } = this.#options;
    const limits = this.#charged;
    const delayMs = Math.min(this.#identity ? this.#waitMs : leftMs, LONGEST_DELAY_MS);
    if (this.#route === "check") {
      const needsHandle = Boolean(refundable || (this.signal && !this.#identity));
      return { limits, max_delay_ms: delayMs, refundable: needsHandle || undefined };
    }
    const ownMs = ttlMs ?? RESERVATION_TTL_MS;
    // The gateway must see a bad value as it is.
    const isValid = Number.isInteger(ownMs) && ownMs > 0 && ownMs <= LONGEST_RESERVATION_TTL_MS;
    return { limits, ttl_ms: this.#isPaced(peeked) && isValid ? Math.min(ownMs + delayMs, LONGEST_RESERVATION_TTL_MS) : ttlMs };
  }

  /**
   * Sends a charge, and repeats it while its outcome is unknown. Once sent, it ignores the signal, so that its grant is seen.
   * @param {Api.Decision | undefined} peeked
   * @returns {Promise<Api.Decision | undefined>} Undefined if the call must move on to its ID's successor.
   */
  async #charge(peeked) {
    const { leftMs } = this;
    const identity = this.#identity ?? this.#decider.identity({});
    /** @type {Charge} */
    const charge = { route: this.#route, body: this.#body(peeked, leftMs), identity, unsentSignal: this.signal };
    const { timeoutMs = this.#decider.operationTimeoutMs, onUnavailable } = this.#options;
    const lastRepeatAt = performance.now() + identity.longestTimeoutMs;
    const mayRepeat = () => this.leftMs > 0 && performance.now() < lastRepeatAt;
    for (;;) {
      if (this.#isPaced(peeked)) charge.headers = { "quorate-max-delay-ms": `${Math.min(this.leftMs, LONGEST_DELAY_MS)}` };
      try {
        const result = await this.#decider.charge(charge, { timeoutMs, onUnavailable });
        if (!result?.degraded) this.#unfinished = result && mayLackRollback(charge, result) ? charge : undefined;
        if (!result || (!result.degraded && !result.allowed)) this.#last = undefined;
        else if (isInDoubt(result)) this.#last = { charge, leftMs };
        else if (result.allowed && !result.cause) this.#last = { charge, leftMs, grant: result, answeredAt: Date.now() };
        if (result?.allowed || !this.#last) return result;
        if (!mayRepeat()) {
          if (!this.#identity) await this.#undo();
          return result;
        }
      } catch (error) {
        if (!(error instanceof QuorateError && (error.mayHaveCharged || this.#last))) throw error;
        error.mayHaveCharged = true;
        this.#last = { charge, leftMs };
        if (!error.isUnavailable || !mayRepeat()) throw error;
      }
      await sleep(OUTAGE_PAUSE_MS, this.signal);
      this.signal?.throwIfAborted();
    }
  }

  /**
   * Gives up or refunds the last charge. It waits for that only if the cluster has been answering.
   * @returns {Promise<void>}
   */
  async #undo() {
    if (!this.#last) return;
    const { charge, grant, answeredAt = 0 } = this.#last;
    this.#last = undefined;
    const refund = () => this.#decider.refunds.undo(charge, grant);
    if (!grant) return void refund();
    // Answers can arrive out of order, but a handle's expiry tells the cluster's time.
    const ttlMs = this.#route === "check" ? CHECK_HANDLE_TTL_MS : (charge.body.ttl_ms ?? RESERVATION_TTL_MS);
    const grantedAt = grant.handleExpiresAtMs ? grant.handleExpiresAtMs - ttlMs : answeredAt;
    await within(this.#slots.release(grant, grantedAt, refund), this.#decider.operationTimeoutMs);
  }
}

module.exports = { RESERVATION_TTL_MS, Wait };
