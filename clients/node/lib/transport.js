// Sends a call to one of the gateways, and repeats it until its deadline if that cannot bill it twice.
//
// Calls beyond `maxConnections` wait in a queue. That time does not count as long as other calls get answers, so a burst
// cannot pass for an outage.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Attempt, Outcome } from "./http/answers.js" */
/** @import { Identity } from "./identity.js" */
/** @import { Admitted } from "./in-flight.js" */

const { Breaker, timedOut } = require("./breaker.js");
const { Deadlines } = require("./deadlines.js");
const { QuorateError, fromGateway } = require("./error.js");
const { noAnswer } = require("./http/answers.js");
const { postWithFetch } = require("./http/fetch.js");
const { Gateway } = require("./http/gateway.js");
const { headerMerger } = require("./http/merged-headers.js");
const { canBypassFetch } = require("./http/runtime.js");
const { InFlight } = require("./in-flight.js");
const { KnownPolicies } = require("./known-policies.js");
const { flag } = require("./options.js");
const { Semaphore } = require("./semaphore.js");
const { Stalls } = require("./stalls.js");
const { Stop } = require("./stop.js");
const { backoffMs, within } = require("./time.js");
const { UrlSearch } = require("./url-search.js");

/** Exceeds the gateway's default deadline, so that a policy's own `on_unavailable` decides first. */
const CHECK_TIMEOUT_MS = 1500;
/** Exceeds the 3 s for which a gateway waits out an election if a policy fails closed. */
const FAIL_CLOSED_TIMEOUT_MS = 3500;
/** A lost machine resets no connection. A running gateway answers sooner than this, except in an election. */
const SILENT_URL_TIMEOUT_MS = 1100;
/** The least default timeout of calls that wait for a commit. It covers the election of a leader. */
const OPERATION_TIMEOUT_MS = 5000;
const MAX_QUEUED_CALLS = 65_536;
const LATE_ANSWER_TIMEOUT_MS = 10_000;
const FIRST_BACKOFF_MS = 20;
const LONGEST_BACKOFF_MS = 500;
/** A repeat needs this much time, or a quarter of the timeout. One that is cut off leaves its outcome unknown. */
const SHORTEST_REPEAT_MS = 100;
const LONGEST_TIMEOUT_MS = 3_600_000;
const SELF_PROBING_ROUTES = ["refund", "permits/release"];
/** The outage that a degraded answer shows. */
const NO_CLUSTER = new QuorateError("unavailable", "the gateway gets no answer from the cluster");
fromGateway.add(NO_CLUSTER);

/**
 * @typedef {object} Call
 * @property {string} route
 * @property {object} body
 * @property {Record<string, string>} [headers]
 * @property {number} timeoutMs
 * @property {boolean} [isRepeatable] Whether a repeat is harmless even without an identity.
 * @property {boolean} [isResentIfLost] Whether a second charge is better than a refusal, if an attempt gets no gateway's answer.
 * @property {boolean} [leavesSilentUrl] Whether, under the default timeouts, an attempt ends in time for one at the next URL.
 * @property {boolean} [isReadOnly] Whether the call changes nothing, and so is repeatable.
 * @property {boolean} [isProbe] Whether to ask each gateway only once, so that no backoff keeps the process alive.
 * @property {boolean} [isUrgent] Whether the call passes others in the queue, because its handle expires.
 * @property {Promise<Answer | QuorateError>[]} [late] If present, a request outlives the call, and its answer is put here.
 * @property {Identity} [identity]
 * @property {AbortSignal} [signal]
 * @property {AbortSignal} [unsentSignal] In place of `signal`, cancels the call only while it cannot have been executed.
 */

/** @typedef {import("./http/answers.js").Answer} Answer */

/**
 * Returns the limits at which a peek reaches the shards of `call`, if that names any.
 * @param {{ body: Record<string, any> }} call
 * @returns {{ policy?: string }[] | undefined}
 */
function limitsOf({ body }) {
  const limits = body.limits ?? (body.policy && body.key ? [body] : undefined);
  return limits?.map((/** @type {any} */ { policy, key, limit, window_ms }) => ({ policy, key, limit, window_ms }));
}

/**
 * @param {Attempt["call"]} call
 * @returns {boolean}
 */
function isRepeatable({ isReadOnly, isRepeatable: isHarmless, identity }) {
  return Boolean(isReadOnly || isHarmless || (identity && !identity.isDropped));
}

/**
 * @param {string} text
 * @returns {string} The URL to which routes are appended.
 */
function baseUrl(text) {
  const url = URL.canParse(text) ? new URL(text) : undefined;
  if (!url || !["http:", "https:"].includes(url.protocol) || url.username || url.password || url.search) {
    throw new TypeError("a gateway's URL must have the form http://HOST:PORT or https://HOST:PORT");
  }
  return `${url.origin}${url.pathname.replace(/\/+$/, "")}/v1/`;
}

class Transport {
  #urls;
  /** @type {Gateway[]} */
  #gateways = [];
  #mayBatch;
  #usesNodeHttp;
  #token;
  #hasDefaultTimeouts;
  /** @type {{ token?: string, headers: Record<string, string> } | undefined} */
  #latestHeaders;
  #mergeHeaders = headerMerger();
  /** The index of the gateway in use. */
  #current = 0;
  #search;
  #inFlight;
  /** The requests that outlive their calls have their own bound, so that a hung gateway cannot keep calls from the next one. */
  #lateConnections;
  #stalls = new Stalls();
  #deadlines = new Deadlines(this.#stalls);
  /** The time of the last answer, on the clock of `#stalls`. */
  #answeredAt = -Infinity;
  /** The time of the last 503 of a gateway, on the same clock. */
  #refusedAt = -Infinity;

  /** @param {Api.ClientOptions} options */
  constructor({ url = "http://127.0.0.1:8080", token, timeoutMs, batch, nodeHttp, maxConnections }) {
    this.#inFlight = new InFlight(this.#stalls, maxConnections);
    this.#lateConnections = new Semaphore(this.#inFlight.maxConnections);
    this.timeoutMs = timeoutMs ?? CHECK_TIMEOUT_MS;
    this.#hasDefaultTimeouts = this.timeoutMs !== timeoutMs;
    this.operationTimeoutMs = Math.max(this.timeoutMs, OPERATION_TIMEOUT_MS);
    this.breaker = new Breaker(this.operationTimeoutMs);
    this.#urls = (typeof url === "string" ? url.split(",") : url).map((one) => baseUrl(one.trim()));
    this.#token = token;
    this.#mayBatch = flag({ batch }, "batch", true);
    this.#usesNodeHttp = flag({ nodeHttp }, "nodeHttp", false);
    if (this.#urls.length === 0) throw new TypeError("the list of gateways is empty");
    this.#search = new UrlSearch(this.#urls.length, (index) => (this.#current = index));
    this.policies = new KnownPolicies(this.#urls);
  }

  /**
   * Returns the timeout of a check or peek that has none of its own.
   * @param {readonly { policy?: string }[]} limits
   * @returns {number}
   */
  checkTimeoutMs(limits) {
    return this.#hasDefaultTimeouts && this.policies.mayFailClosed(limits) ? FAIL_CLOSED_TIMEOUT_MS : this.timeoutMs;
  }

  /**
   * Asks each gateway once whether the shards of `limits` answer.
   * @param {object[]} limits
   * @returns {Promise<Answer>}
   */
  probe(limits) {
    return this.send({ route: "peek", body: { limits }, isReadOnly: true, isProbe: true, timeoutMs: this.timeoutMs });
  }

  /**
   * Returns the error with which `call` must fail at once, if an outage has outlasted the default timeout of operations.
   * @param {Omit<Call, "timeoutMs">} call
   * @returns {Promise<QuorateError | undefined>}
   */
  async refusal(call) {
    const limits = limitsOf(call);
    const error = await this.breaker.refuseOperation(limits && (() => this.probe(limits)));
    if (error) call.identity?.coverEarlierAttempts(error);
    return error;
  }

  /**
   * @param {Call} call
   * @returns {Promise<Answer>}
   */
  async send(call) {
    const { timeoutMs, signal } = call;
    if (!(timeoutMs > 0 && timeoutMs <= LONGEST_TIMEOUT_MS)) {
      throw new RangeError(`timeoutMs must be above 0 and at most ${LONGEST_TIMEOUT_MS}, not ${timeoutMs}`);
    }
    signal?.throwIfAborted();
    const boundedMs = Math.min(timeoutMs, call.identity?.longestTimeoutMs ?? timeoutMs);
    const startedAt = performance.now();
    this.#stalls.enter();
    let leftMs = boundedMs;
    let admitted = this.#inFlight.tryEnter();
    try {
      if (!admitted) [admitted, leftMs] = await this.#queue(call, boundedMs);
    } catch (error) {
      this.#stalls.leave();
      throw error;
    }
    const stop = this.#deadlines.acquire(boundedMs, leftMs, this.#sharesDeadline(call));
    const abort = () => stop.abort();
    signal?.addEventListener("abort", abort);
    try {
      signal?.throwIfAborted();
      const answer = await this.#retry(call, admitted, leftMs, stop);
      if (answer.body.degraded === true) this.#recordFailure(call, startedAt, NO_CLUSTER);
      return answer;
    } catch (error) {
      signal?.throwIfAborted();
      if (error instanceof QuorateError && error.isUnavailable) this.#recordFailure(call, startedAt, error);
      if (stop.aborted && error instanceof QuorateError) timedOut.add(error);
      if (error instanceof QuorateError) call.identity?.coverEarlierAttempts(error);
      throw error;
    } finally {
      this.#deadlines.release(stop);
      signal?.removeEventListener("abort", abort);
      this.#inFlight.leave(admitted);
      this.#stalls.leave();
    }
  }

  /**
   * Only closing its connection cancels a call, so one with a signal shares neither its deadline nor a batch.
   * @param {Call} call
   * @returns {boolean}
   */
  #sharesDeadline(call) {
    return this.#mayBatch && !call.signal && canBypassFetch();
  }

  /**
   * @param {Call} call
   * @param {number} startedAt
   * @param {QuorateError} cause
   */
  #recordFailure(call, startedAt, cause) {
    const limits = limitsOf(call);
    const { route, body } = call;
    let probe = limits && (() => this.probe(limits));
    // A handle hides its key, but these calls take effect only once.
    if ("handle" in body && SELF_PROBING_ROUTES.includes(route)) {
      probe = () => this.send({ route, body, isRepeatable: true, isProbe: true, timeoutMs: this.timeoutMs });
    }
    this.breaker.recordFailure(startedAt, cause, call.isProbe ? undefined : probe);
  }

  /**
   * Waits for a connection. It gives up only if no call gets an answer for as long as it takes to open the breaker.
   * @param {Call} call
   * @param {number} timeoutMs
   * @returns {Promise<[Admitted, number]>} Also the time that the call has left.
   */
  async #queue(call, timeoutMs) {
    const start = this.#stalls.now();
    const silenceMs = Math.max(timeoutMs, this.timeoutMs);
    const leftMs = () => Math.ceil(Math.max(start, this.#answeredAt) + silenceMs - this.#stalls.now());
    const isFull = this.#inFlight.queued >= MAX_QUEUED_CALLS && !call.isUrgent;
    const signal = call.signal ?? call.unsentSignal;
    const admitted = isFull ? undefined : await this.#inFlight.enter(leftMs, { signal, isUrgent: call.isUrgent });
    if (admitted) {
      if (leftMs() >= Math.min(SHORTEST_REPEAT_MS, timeoutMs / 4)) return [admitted, Math.min(timeoutMs, leftMs())];
      this.#inFlight.leave(admitted);
    }
    signal?.throwIfAborted();
    const error = isFull
      ? new QuorateError("queue_full", `${MAX_QUEUED_CALLS} calls are waiting for a connection; start fewer at once`)
      : new QuorateError("deadline", `no call got an answer in ${silenceMs} ms; the gateway or its cluster may be down`);
    if (this.#refusedAt >= start) fromGateway.add(error);
    call.identity?.coverEarlierAttempts(error);
    throw error;
  }

  /**
   * @param {Call} call
   * @param {Admitted} admitted
   * @param {number} timeoutMs The time that the call has left.
   * @param {Stop} stop
   * @returns {Promise<Answer>}
   */
  async #retry(call, admitted, timeoutMs, stop) {
    const { identity } = call;
    const lastRepeatAt = performance.now() + timeoutMs - Math.min(SHORTEST_REPEAT_MS, timeoutMs / 4);
    const common = this.#headers(await (typeof this.#token === "function" ? this.#token() : this.#token));
    let mayHaveCharged = identity?.mayHaveCharged ?? false;
    /** @type {QuorateError | undefined} */
    let outage;
    for (let attempt = 1; ; attempt++) {
      const unsentStop = mayHaveCharged ? undefined : call.unsentSignal;
      unsentStop?.throwIfAborted();
      const own = identity?.attempt(mayHaveCharged);
      const body = JSON.stringify(own?.members ? Object.assign({}, call.body, own.members) : call.body);
      const headers = this.#mergeHeaders(common, call.headers, own?.headers);
      const index = this.#current;
      const request = { call, url: this.#urls[index] + call.route, headers, body, timeoutMs, stop, unsentStop };
      const isBrief = this.#leavesSilentUrl(call, lastRepeatAt);
      const result = await (isBrief ? this.#attemptBriefly(call, index, request) : this.#attempt(call, index, request));
      if (!(result instanceof QuorateError && result.isUnavailable)) this.#answeredAt = this.#stalls.now();
      if (!(result instanceof QuorateError)) {
        identity?.recordAnswer(result);
        this.#learn(call, result);
        if (call.route === "check" && this.#search.isDue(result)) this.#search.start(index, (other) => this.#peekAt(other, call, common));
        if (result.body.degraded === true) {
          this.breaker.recordGatewayAnswer(limitsOf(call));
        } else {
          this.breaker.recordAnswer();
          this.#inFlight.recordAnswer(admitted);
        }
        return result;
      }
      if (result.isUnavailable && fromGateway.has(result)) {
        this.#refusedAt = this.#stalls.now();
        this.breaker.recordGatewayAnswer();
      }
      // A gateway that is in doubt has already sent the check again, if that was safe.
      const isResent = call.isResentIfLost && !(fromGateway.has(result) && result.mayHaveCharged);
      // One gateway's 503 stands even if the next one cannot be reached.
      if (outage && fromGateway.has(outage)) fromGateway.add(result);
      mayHaveCharged ||= result.mayHaveCharged && !call.isReadOnly;
      result.mayHaveCharged = mayHaveCharged;
      if (identity) identity.mayHaveCharged = mayHaveCharged;
      if (identity?.dropId(result) || identity?.skipDenial(result)) continue;
      if (!result.isUnavailable) throw result;
      outage = result;
      this.#current = (index + 1) % this.#urls.length;
      if (mayHaveCharged && !isRepeatable(call) && !isResent) throw result;
      // A repeat has less time than the gateway's deadline, so its grant can cross the timeout. Only an ID can refund that.
      if (identity) identity.isDeferred = false;
      if (call.isProbe && attempt >= this.#urls.length) throw result;
      if (attempt >= this.#urls.length && !stop.aborted) {
        await this.#inFlight.backOff(admitted, backoffMs(attempt - this.#urls.length, FIRST_BACKOFF_MS, LONGEST_BACKOFF_MS), stop);
        if (!stop.aborted && performance.now() > lastRepeatAt) await this.#inFlight.backOff(admitted, Infinity, stop);
      }
      if (stop.aborted) throw outage;
    }
  }

  /**
   * @param {{ body: Record<string, any> }} call
   * @param {Answer} answer
   */
  #learn({ body }, { headers }) {
    const header = headers["quorate-policies"];
    if (typeof header === "string") this.policies.learn(body.limits ?? [body], header);
  }

  /**
   * @param {number} index
   * @param {Call} check It names the limits to peek at.
   * @param {Record<string, string>} headers
   * @returns {Promise<Answer | undefined>} It never rejects.
   */
  async #peekAt(index, check, headers) {
    const [timeoutMs, body] = [SILENT_URL_TIMEOUT_MS, JSON.stringify({ limits: limitsOf(check) })];
    const stop = this.#deadlines.acquire(timeoutMs, timeoutMs, false);
    const result = await this.#post(index, { call: { route: "peek", isReadOnly: true }, url: `${this.#urls[index]}peek`, headers, body, timeoutMs, stop });
    this.#deadlines.release(stop);
    return result instanceof QuorateError ? undefined : result;
  }

  /**
   * @param {Call} call
   * @param {number} lastRepeatAt
   * @returns {boolean}
   */
  #leavesSilentUrl(call, lastRepeatAt) {
    if (!call.leavesSilentUrl || !this.#hasDefaultTimeouts || this.#urls.length === 1) return false;
    return performance.now() + SILENT_URL_TIMEOUT_MS < lastRepeatAt && (isRepeatable(call) || call.isResentIfLost === true);
  }

  /**
   * Makes one attempt, which ends before the call's deadline.
   * @param {Call} call
   * @param {number} index
   * @param {Attempt} attempt
   * @returns {Promise<Outcome>}
   */
  async #attemptBriefly(call, index, attempt) {
    const timeoutMs = SILENT_URL_TIMEOUT_MS;
    const stop = this.#deadlines.acquire(timeoutMs, timeoutMs, this.#sharesDeadline(call));
    const abort = () => stop.abort();
    if (call.signal?.aborted) abort();
    call.signal?.addEventListener("abort", abort);
    try {
      return await this.#attempt(call, index, { ...attempt, timeoutMs, stop });
    } finally {
      call.signal?.removeEventListener("abort", abort);
      this.#deadlines.release(stop);
    }
  }

  /**
   * @param {Call} call
   * @param {number} index
   * @param {Attempt} attempt
   * @returns {Promise<Outcome>}
   */
  #attempt({ late }, index, attempt) {
    return late ? this.#postAndLinger(index, attempt, late) : this.#post(index, attempt);
  }

  /**
   * Makes one attempt. It never rejects.
   * @param {number} index The gateway.
   * @param {Attempt} attempt
   * @returns {Promise<Outcome>}
   */
  #post(index, attempt) {
    if (!canBypassFetch()) return postWithFetch(attempt, isRepeatable(attempt.call) || attempt.call.isResentIfLost === true);
    this.#gateways[index] ??= new Gateway(this.#urls[index], { mayBatch: this.#mayBatch, usesNodeHttp: this.#usesNodeHttp });
    return this.#gateways[index].post(attempt);
  }

  /**
   * Makes one attempt, outside any batch. If it is stopped once it is sent, it stays open for a while, and `late` gets its answer.
   * @param {number} index
   * @param {Attempt} attempt
   * @param {Promise<Outcome>[]} late
   * @returns {Promise<Outcome>}
   */
  async #postAndLinger(index, attempt, late) {
    const { stop } = attempt;
    if (stop.aborted) return noAnswer(attempt);
    const close = new Stop();
    const answer = this.#post(index, { ...attempt, stop: close, unsentStop: stop });
    const result = await within(answer, Infinity, stop);
    if (result) return result;
    if (this.#lateConnections.tryAcquire()) {
      late.push(answer);
      void within(answer, LATE_ANSWER_TIMEOUT_MS).then(() => {
        close.abort();
        this.#lateConnections.release();
      });
    } else {
      close.abort();
    }
    return noAnswer(attempt);
  }

  /**
   * @param {string | undefined} text The token.
   * @returns {Record<string, string>}
   */
  #headers(text) {
    const token = text?.trim();
    if (this.#latestHeaders && this.#latestHeaders.token === token) return this.#latestHeaders.headers;
    // `fetch` would quote a bad value in its error, which would also pass for an outage.
    if (token !== undefined && !/^[!-~]+$/.test(token)) throw new TypeError("the token is empty or malformed");
    const headers = { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }) };
    this.#latestHeaders = { token, headers };
    return headers;
  }
}

module.exports = { OPERATION_TIMEOUT_MS, Transport, baseUrl, limitsOf };
