// A circuit breaker, so that an outage costs a few calls their timeout, and not every call.
//
//   evidence                                                   calls that fail at once     until
//   a check got no gateway's answer for its whole timeout      checks that wait no longer  a gateway answers
//   a check got a gateway's 503 for its whole timeout          checks of those policies    they get a decision
//   calls have failed for the whole timeout of an operation    operations                  the cluster answers
//
// An answer of the cluster to any call ends all three. One probe in the background asks for such an answer.
"use strict";

const { QuorateError, fromGateway } = require("./error.js");
const { nextTurn } = require("./http/runtime.js");

const PROBE_INTERVAL_MS = 100;
/** Probing ends, and the outage is forgotten, if no call has asked for this long. */
const IDLE_MS = 60_000;
/** A timer can fire slightly before its time. */
const TIMER_SLACK_MS = 25;
const MAX_REFUSED_CHECKS = 256;

/** @typedef {() => Promise<unknown>} Probe A harmless call, on the shards of another call. */
/** @typedef {readonly { policy?: string }[]} Limits */

/** @type {(limits: Limits) => string} */
const policiesOf = (limits) => limits.map((one) => one.policy).join();

/**
 * @param {string} calls
 * @param {QuorateError} cause
 * @returns {QuorateError}
 */
function failedFast(calls, cause) {
  const error = new QuorateError(cause.code, `${calls} fail fast until the outage ends: ${cause.message}`, { cause });
  if (fromGateway.has(cause)) fromGateway.add(error);
  return error;
}

class Breaker {
  #operationTimeoutMs;
  #gatewayAnswers = 0;
  #clusterAnswers = 0;
  /**
   * The longest timeout that has passed without an answer. A short one does not refuse the checks that wait out an election.
   * @type {{ error: QuorateError, timeoutMs: number } | undefined}
   */
  #unreachable;
  /**
   * The gateway's 503, by the policies of the check. Other policies may have a fallback there.
   * @type {Map<string, QuorateError>}
   */
  #refused = new Map();
  /** @type {QuorateError | undefined} */
  #longOutage;
  /**
   * The span of the failures since the cluster's last answer.
   * @type {{ from: number, to: number } | undefined}
   */
  #failures;
  #answeredAt = -Infinity;
  /** @type {Probe | undefined} */
  #probe;
  #isProbing = false;
  #askedAt = 0;

  /** @param {number} operationTimeoutMs */
  constructor(operationTimeoutMs) {
    this.#operationTimeoutMs = operationTimeoutMs;
  }

  /** Whether `refuseOperation` may refuse. */
  get isLongOutage() {
    return this.#longOutage !== undefined;
  }

  /**
   * Runs a check that may wait for its whole usual timeout, unless the breaker is open.
   * @template T
   * @param {() => Promise<T>} check
   * @param {Limits} limits
   * @param {Probe} probe
   * @param {number} timeoutMs The usual timeout for `limits`.
   * @param {boolean} hasWholeTimeout Whether its failure can show an outage.
   * @returns {Promise<T>}
   */
  async run(check, limits, probe, timeoutMs, hasWholeTimeout) {
    if (this.#unreachable || this.#refused.size > 0) {
      // Without a turn of the event loop, a caller that repeats its check would keep the probe from running.
      await nextTurn();
      const cause = this.#refused.get(policiesOf(limits)) ?? this.#silenceFor(timeoutMs);
      if (cause) {
        this.#keepProbing(probe);
        throw failedFast("checks", cause);
      }
    }
    const gatewayAnswers = this.#gatewayAnswers;
    const clusterAnswers = this.#clusterAnswers;
    try {
      return await check();
    } catch (error) {
      if (!(hasWholeTimeout && error instanceof QuorateError && timedOut.has(error))) throw error;
      if (!fromGateway.has(error)) {
        if (gatewayAnswers === this.#gatewayAnswers && !this.#silenceFor(timeoutMs)) this.#unreachable = { error, timeoutMs };
      } else if (clusterAnswers === this.#clusterAnswers && this.#refused.size < MAX_REFUSED_CHECKS) {
        this.#refused.set(policiesOf(limits), error);
      }
      this.#keepProbing(probe);
      throw error;
    }
  }

  /**
   * @param {number} timeoutMs
   * @returns {QuorateError | undefined} The error of a check that has waited at least this long in vain.
   */
  #silenceFor(timeoutMs) {
    return this.#unreachable && this.#unreachable.timeoutMs >= timeoutMs ? this.#unreachable.error : undefined;
  }

  /**
   * Returns the error of an operation under the default timeout, if it must fail at once.
   * @param {Probe | undefined} probe
   * @returns {Promise<QuorateError | undefined>}
   */
  async refuseOperation(probe) {
    await nextTurn();
    if (!this.#longOutage) return undefined;
    this.#keepProbing(probe);
    return failedFast("calls without a timeoutMs of their own", this.#longOutage);
  }

  /** Records that the cluster has answered a call. */
  recordAnswer() {
    this.#gatewayAnswers++;
    this.#clusterAnswers++;
    this.#answeredAt = performance.now();
    this.#close();
  }

  /**
   * Records that a gateway has answered in place of the cluster.
   * @param {Limits} [decided] The limits that its fallback has decided, unless the answer is a 503.
   */
  recordGatewayAnswer(decided) {
    this.#gatewayAnswers++;
    this.#unreachable = undefined;
    if (decided) this.#refused.delete(policiesOf(decided));
  }

  /**
   * Records that a call has ended without an answer of the cluster.
   * @param {number} startedAt
   * @param {QuorateError} cause
   * @param {Probe | undefined} probe Absent if the call was a probe itself.
   */
  recordFailure(startedAt, cause, probe) {
    const to = performance.now();
    const earlier = this.#failures;
    // After a pause without calls, nothing shows that this is the same outage.
    const isSameOutage = earlier && startedAt - earlier.to < this.#operationTimeoutMs;
    const from = Math.max(this.#answeredAt, isSameOutage ? Math.min(earlier.from, startedAt) : startedAt);
    this.#failures = { from, to };
    if (to - from < this.#operationTimeoutMs - TIMER_SLACK_MS || !(probe || this.#isProbing)) return;
    this.#longOutage = cause;
    if (probe) this.#keepProbing(probe);
  }

  /** Whether any call fails at once. */
  get isOpen() {
    return Boolean(this.#unreachable ?? this.#longOutage) || this.#refused.size > 0;
  }

  #close() {
    this.#unreachable = this.#longOutage = this.#failures = undefined;
    if (this.#refused.size > 0) this.#refused.clear();
  }

  /** @param {Probe | undefined} probe The latest call's shard may be up although the first one's is not. */
  #keepProbing(probe) {
    this.#probe = probe ?? this.#probe;
    this.#askedAt = performance.now();
    if (!this.#isProbing) void this.#probeWhileOpen();
  }

  /** @returns {Promise<void>} */
  async #probeWhileOpen() {
    this.#isProbing = true;
    while (this.isOpen) {
      // Unlike other timers, this one lets the process exit during an outage.
      await new Promise((resolve) => AbortSignal.timeout(PROBE_INTERVAL_MS).addEventListener("abort", resolve));
      // An answer is recorded like that of any call.
      const hasOtherError = await this.#probe?.().then(
        () => false,
        (error) => !(error instanceof QuorateError && error.isUnavailable),
      );
      if (hasOtherError || performance.now() - this.#askedAt > IDLE_MS) this.#close();
    }
    this.#isProbing = false;
  }
}

/**
 * The errors of calls that were retried until their timeout.
 * @type {WeakSet<QuorateError>}
 */
const timedOut = new WeakSet();

module.exports = { Breaker, timedOut };
