// Sends a call to one of the gateways, and repeats it until its deadline if that cannot execute it twice.
//
// Calls beyond `maxConnections` wait in a queue. That time does not count as long as other calls get answers, so a burst
// cannot pass for an outage.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Identity } from "./identity.js" */

const { Breaker, timedOut } = require("./breaker.js");
const { QuorateError } = require("./error.js");
const { Semaphore } = require("./semaphore.js");
const { Stalls } = require("./stalls.js");
const { backoffMs, sleep, within } = require("./time.js");

/** Exceeds the gateway's default deadline, so that a policy's own `on_unavailable` decides first. */
const CHECK_TIMEOUT_MS = 1500;
/** The least default timeout of calls that wait for a commit. It covers the election of a leader. */
const OPERATION_TIMEOUT_MS = 5000;
const DEFAULT_MAX_CONNECTIONS = 128;
const MAX_QUEUED_CALLS = 65_536;
const LATE_ANSWER_TIMEOUT_MS = 10_000;
const FIRST_BACKOFF_MS = 20;
const LONGEST_BACKOFF_MS = 500;
/** A repeat needs this much time, or a quarter of the timeout. One that is cut off leaves its outcome unknown. */
const SHORTEST_REPEAT_MS = 100;
const LONGEST_TIMEOUT_MS = 3_600_000;
/** The errors that occur before any byte of a request is sent. */
const NOT_SENT = new Set(["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"]);
/** Failed verifications of the gateway's certificate. They are no outage, so they must not fail open. */
const UNTRUSTED = /CERT|UNABLE_TO_VERIFY|^ERR_(SSL|TLS)_/;

/**
 * @typedef {object} Call
 * @property {string} route
 * @property {object} body
 * @property {Record<string, string>} [headers]
 * @property {number} timeoutMs
 * @property {boolean} [isRepeatable] Whether a repeat is harmless even without an identity.
 * @property {boolean} [isReadOnly] Whether the call changes nothing, and so is repeatable.
 * @property {boolean} [isProbe] Whether to ask each gateway only once, so that no backoff keeps the process alive.
 * @property {boolean} [isUrgent] Whether the call passes others in the queue, because its handle expires.
 * @property {Promise<Answer | QuorateError>[]} [late] If present, a request outlives the call, and its answer is put here.
 * @property {Identity} [identity]
 * @property {AbortSignal} [signal]
 */

/** @typedef {{ body: Record<string, any>, headers: Headers }} Answer */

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

/**
 * @param {string} url
 * @param {any} error An error of `fetch`.
 * @returns {QuorateError}
 */
function networkError(url, error) {
  const code = String(error.cause?.code);
  const message = `cannot call ${url}: ${error.cause?.message || error.cause?.code || error.message}`;
  if (UNTRUSTED.test(code)) return new QuorateError("forbidden", message, { cause: error });
  if (code === "HPE_INVALID_CONSTANT") {
    const advice = "use the port of the HTTP API, such as 8080, and not a node's";
    return new QuorateError("protocol", `${message}; ${advice}`, { mayHaveCharged: true, cause: error });
  }
  return new QuorateError("unavailable", message, { mayHaveCharged: !NOT_SENT.has(code), cause: error });
}

/**
 * @param {string} url
 * @param {Response} response
 * @param {string} text
 * @returns {Answer | QuorateError}
 */
function read(url, { status, headers }, text) {
  let body;
  try {
    body = JSON.parse(text);
  } catch {
    body = undefined;
  }
  if (typeof body?.code === "string" && typeof body.may_have_charged === "boolean") {
    return new QuorateError(body.code, body.detail, { mayHaveCharged: body.may_have_charged });
  }
  if ((status === 200 && body instanceof Object) || (status === 429 && body?.allowed === false)) return { body, headers };
  // A load balancer sends these if it reaches no gateway.
  const code = [502, 503, 504].includes(status) ? "unavailable" : "protocol";
  return new QuorateError(code, `${url} answered ${status}, but not as a gateway does`, { mayHaveCharged: true });
}

/**
 * @param {Call} call
 * @param {string} url
 * @returns {QuorateError}
 */
function noAnswer({ timeoutMs }, url) {
  const message = `${url} gave no answer in ${timeoutMs} ms; it or its cluster may be down`;
  return new QuorateError("deadline", message, { mayHaveCharged: true });
}

/**
 * Makes one attempt. It never rejects.
 * @param {Call} call
 * @param {string} url
 * @param {RequestInit} request
 * @param {AbortSignal} stop
 * @returns {Promise<Answer | QuorateError>}
 */
async function post(call, url, request, stop) {
  try {
    const response = await fetch(url, { ...request, redirect: "manual", signal: stop });
    call.identity?.recordDelivery();
    return read(url, response, await response.text());
  } catch (error) {
    return stop.aborted ? noAnswer(call, url) : networkError(url, error);
  }
}

class Transport {
  #urls;
  #token;
  /** The index of the gateway in use. */
  #current = 0;
  #connections;
  /** The requests that outlive their calls have their own bound, so that a hung gateway cannot keep calls from the next one. */
  #lateConnections;
  #stalls = new Stalls();
  /** The time of the last answer, on the clock of `#stalls`. */
  #answeredAt = -Infinity;
  breaker = new Breaker();

  /** @param {Api.ClientOptions} options */
  constructor({ url = "http://127.0.0.1:8080", token, timeoutMs, maxConnections = DEFAULT_MAX_CONNECTIONS }) {
    if (!(maxConnections >= 1 && Math.floor(maxConnections) === maxConnections)) {
      throw new RangeError(`maxConnections must be a whole number above 0, not ${maxConnections}`);
    }
    this.#connections = new Semaphore(maxConnections);
    this.#lateConnections = new Semaphore(maxConnections);
    this.timeoutMs = timeoutMs ?? CHECK_TIMEOUT_MS;
    this.#urls = (typeof url === "string" ? url.split(",") : url).map((one) => baseUrl(one.trim()));
    this.#token = token;
    if (this.#urls.length === 0) throw new TypeError("the list of gateways is empty");
  }

  /**
   * @param {Call} call
   * @returns {Promise<Answer>}
   */
  send(call) {
    return this.#stalls.track(this.#sendInTime(call));
  }

  /**
   * @param {Call} call
   * @returns {Promise<Answer>}
   */
  async #sendInTime(call) {
    const { timeoutMs, signal } = call;
    if (!(timeoutMs > 0 && timeoutMs <= LONGEST_TIMEOUT_MS)) {
      throw new RangeError(`timeoutMs must be above 0 and at most ${LONGEST_TIMEOUT_MS}, not ${timeoutMs}`);
    }
    signal?.throwIfAborted();
    const stop = new AbortController();
    const abort = () => stop.abort();
    const boundedMs = Math.min(timeoutMs, call.identity?.longestTimeoutMs ?? timeoutMs);
    const leftMs = this.#connections.tryAcquire() ? boundedMs : await this.#queue(call, boundedMs);
    const cancelTimer = this.#stalls.setTimer(abort, leftMs);
    signal?.addEventListener("abort", abort);
    try {
      signal?.throwIfAborted();
      return await this.#retry({ ...call, timeoutMs: leftMs }, stop.signal);
    } catch (error) {
      signal?.throwIfAborted();
      if (stop.signal.aborted && error instanceof QuorateError) timedOut.add(error);
      if (error instanceof QuorateError) call.identity?.coverEarlierAttempts(error);
      throw error;
    } finally {
      cancelTimer();
      signal?.removeEventListener("abort", abort);
      this.#connections.release();
    }
  }

  /**
   * Waits for a connection. It gives up only if no call gets an answer for as long as it takes to open the breaker.
   * @param {Call} call
   * @param {number} timeoutMs
   * @returns {Promise<number>} The time that the call has left.
   */
  async #queue(call, timeoutMs) {
    const start = this.#stalls.now();
    const silenceMs = Math.max(timeoutMs, this.timeoutMs);
    const leftMs = () => Math.ceil(Math.max(start, this.#answeredAt) + silenceMs - this.#stalls.now());
    const isFull = this.#connections.queued >= MAX_QUEUED_CALLS && !call.isUrgent;
    if (!isFull && (await this.#connections.acquire(leftMs, call))) {
      if (leftMs() >= Math.min(SHORTEST_REPEAT_MS, timeoutMs / 4)) return Math.min(timeoutMs, leftMs());
      this.#connections.release();
    }
    call.signal?.throwIfAborted();
    const error = isFull
      ? new QuorateError("queue_full", `${MAX_QUEUED_CALLS} calls are waiting for a connection; start fewer at once`)
      : new QuorateError("deadline", `no call got an answer in ${silenceMs} ms; the gateway or its cluster may be down`);
    call.identity?.coverEarlierAttempts(error);
    throw error;
  }

  /**
   * @param {Call} call
   * @param {AbortSignal} stop
   * @returns {Promise<Answer>}
   */
  async #retry(call, stop) {
    const { identity } = call;
    const lastRepeatAt = performance.now() + call.timeoutMs - Math.min(SHORTEST_REPEAT_MS, call.timeoutMs / 4);
    const common = await this.#headers();
    let mayHaveCharged = identity?.mayHaveCharged ?? false;
    /** @type {QuorateError | undefined} */
    let outage;
    for (let attempt = 1; ; attempt++) {
      const { headers, members } = identity?.attempt(mayHaveCharged || outage !== undefined) ?? {};
      const body = JSON.stringify({ ...call.body, ...members });
      const request = { method: "POST", headers: { ...common, ...call.headers, ...headers }, body };
      const index = this.#current;
      const url = this.#urls[index] + call.route;
      const result = await (call.late ? this.#postAndLinger(call, url, request, stop) : post(call, url, request, stop));
      if (!(result instanceof QuorateError && result.isUnavailable)) this.#answeredAt = this.#stalls.now();
      if (!(result instanceof QuorateError)) {
        identity?.recordAnswer(result.body.degraded === true);
        this.breaker.recordAnswer();
        return result;
      }
      mayHaveCharged ||= result.mayHaveCharged && !call.isReadOnly;
      result.mayHaveCharged = mayHaveCharged;
      if (identity) identity.mayHaveCharged = mayHaveCharged;
      if (identity?.fallBack(result) || identity?.skipDenial(result)) continue;
      // During an upgrade, only a gateway with request IDs can finish a call that may have been executed under one.
      const needsNewerGateway = outage?.mayHaveCharged && identity?.isRefusedBy(result);
      if (result.isUnavailable) outage = result;
      else if (!needsNewerGateway) throw result;
      this.#current = (index + 1) % this.#urls.length;
      const isRepeatable = call.isReadOnly || call.isRepeatable || (identity && !identity.isDropped);
      if (mayHaveCharged && !isRepeatable) throw result;
      // A repeat has less time than the gateway's deadline, so its grant can cross the timeout. Only an ID can refund that.
      if (identity) identity.isDeferred = false;
      if (call.isProbe && attempt >= this.#urls.length) throw result;
      if (attempt >= this.#urls.length && !stop.aborted) {
        await sleep(backoffMs(attempt - this.#urls.length, FIRST_BACKOFF_MS, LONGEST_BACKOFF_MS), stop);
        if (!stop.aborted && performance.now() > lastRepeatAt) await sleep(Infinity, stop);
      }
      if (stop.aborted) throw outage;
    }
  }

  /**
   * Makes one attempt. If `stop` aborts first, the request stays open for a while, and `call.late` gets its answer.
   * @param {Call} call
   * @param {string} url
   * @param {RequestInit} request
   * @param {AbortSignal} stop
   * @returns {Promise<Answer | QuorateError>}
   */
  async #postAndLinger(call, url, request, stop) {
    if (stop.aborted) return noAnswer(call, url);
    const close = new AbortController();
    const answer = post(call, url, request, close.signal);
    const result = await within(answer, Infinity, stop);
    if (result) return result;
    if (this.#lateConnections.tryAcquire()) {
      call.late?.push(answer);
      void within(answer, LATE_ANSWER_TIMEOUT_MS).then(() => {
        close.abort();
        this.#lateConnections.release();
      });
    } else {
      close.abort();
    }
    return noAnswer(call, url);
  }

  /** @returns {Promise<Record<string, string>>} */
  async #headers() {
    const token = (typeof this.#token === "function" ? await this.#token() : this.#token)?.trim();
    // `fetch` would quote a bad value in its error, which would also pass for an outage.
    if (token !== undefined && !/^[!-~]+$/.test(token)) throw new TypeError("the token is empty or malformed");
    return {
      "content-type": "application/json",
      ...(token && { authorization: `Bearer ${token}` }),
    };
  }
}

module.exports = { OPERATION_TIMEOUT_MS, Transport };
