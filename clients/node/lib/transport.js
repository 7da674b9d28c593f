// Sends a call to one of the gateways, and repeats it until its deadline if that cannot execute it twice.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Identity } from "./identity.js" */

const { Breaker, timedOut } = require("./breaker.js");
const { QuorateError } = require("./error.js");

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
 * @property {number} timeoutMs
 * @property {boolean} [isRepeatable] Whether a repeat is harmless even without an identity.
 * @property {boolean} [isReadOnly] Whether the call changes nothing, and so is repeatable.
 * @property {boolean} [isProbe] Whether to ask each gateway only once, so that no backoff keeps the process alive.
 * @property {Identity} [identity]
 * @property {AbortSignal} [signal]
 */

/** @typedef {{ body: Record<string, any>, headers: Headers }} Answer */

/**
 * @param {number} ms
 * @param {AbortSignal} [signal] Ends the wait early.
 * @returns {Promise<void>}
 */
function sleep(ms, signal) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, ms);
    signal?.addEventListener("abort", end);
  });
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

class Transport {
  #urls;
  #token;
  /** The index of the gateway in use. */
  #current = 0;
  breaker = new Breaker();

  /** @param {Api.ClientOptions} options */
  constructor({ url = "http://127.0.0.1:8080", token }) {
    this.#urls = (typeof url === "string" ? url.split(",") : url).map((one) => baseUrl(one.trim()));
    this.#token = token;
    if (this.#urls.length === 0) throw new TypeError("the list of gateways is empty");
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
    const stop = new AbortController();
    const abort = () => stop.abort();
    const boundedMs = Math.min(timeoutMs, call.identity?.longestTimeoutMs ?? timeoutMs);
    const timer = setTimeout(abort, boundedMs);
    signal?.addEventListener("abort", abort);
    try {
      return await this.#retry({ ...call, timeoutMs: boundedMs }, stop.signal);
    } catch (error) {
      signal?.throwIfAborted();
      if (stop.signal.aborted && error instanceof QuorateError) timedOut.add(error);
      if (error instanceof QuorateError) call.identity?.coverEarlierAttempts(error);
      throw error;
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", abort);
    }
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
    const isRepeatable = call.isReadOnly || call.isRepeatable || identity !== undefined;
    let mayHaveCharged = false;
    /** @type {QuorateError | undefined} */
    let outage;
    for (let attempt = 1; ; attempt++) {
      const { headers, members } = identity?.attempt(outage !== undefined) ?? {};
      const body = JSON.stringify({ ...call.body, ...members });
      const request = { method: "POST", headers: { ...common, ...headers }, body };
      const index = this.#current;
      const url = this.#urls[index] + call.route;
      const result = await fetch(url, { ...request, redirect: "manual", signal: stop })
        .then(async (response) => {
          identity?.recordDelivery();
          return read(url, response, await response.text());
        })
        .catch((error) => {
          if (!stop.aborted) return networkError(url, error);
          return new QuorateError("deadline", `${url} gave no answer in ${call.timeoutMs} ms; it or its cluster may be down`, {
            mayHaveCharged: true,
          });
        });
      if (!(result instanceof QuorateError)) {
        identity?.recordAnswer();
        this.breaker.recordAnswer();
        return result;
      }
      mayHaveCharged ||= result.mayHaveCharged && !call.isReadOnly;
      result.mayHaveCharged = mayHaveCharged;
      if (identity?.fallBack(result) || identity?.skipDenial(result)) continue;
      // During an upgrade, only a gateway with request IDs can finish a call that may have been executed under one.
      const needsNewerGateway = outage?.mayHaveCharged && identity?.isRefusedBy(result);
      if (result.isUnavailable) outage = result;
      else if (!needsNewerGateway) throw result;
      this.#current = (index + 1) % this.#urls.length;
      if (mayHaveCharged && !isRepeatable) throw result;
      if (call.isProbe && attempt >= this.#urls.length) throw result;
      if (attempt >= this.#urls.length && !stop.aborted) {
        const backoff = Math.min(FIRST_BACKOFF_MS * 2 ** (attempt - this.#urls.length), LONGEST_BACKOFF_MS);
        await sleep(backoff * (0.5 + Math.random() / 2), stop);
        if (!stop.aborted && performance.now() > lastRepeatAt) await sleep(call.timeoutMs, stop);
      }
      if (stop.aborted) throw outage;
    }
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

module.exports = { Transport, sleep };
