// Warns if a limit was left out of a check, and would have applied by the end of the request. Authentication then runs too late.
//
// That takes a second call of the application's functions, so only a sample of requests is examined.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { warn } = require("./warn.js");

const SAMPLE_BURST = 4;
const SAMPLE_INTERVAL_MS = 1000;

/**
 * Returns whether the handler may have signed the caller in. Such a request rightly gets its user after the check.
 * @param {any} request
 * @param {{ statusCode?: number }} response
 * @returns {boolean}
 */
function maySignIn({ method, headers }, { statusCode = 200 }) {
  const isRedirect = statusCode >= 300 && statusCode < 400 && statusCode !== 304;
  return !(headers?.authorization ?? headers?.["x-api-key"]) && (method === "POST" || isRedirect);
}

/** @template Request */
class LateKeys {
  #client;
  #skip;
  /** The earliest time of the next sample. Requests with credentials have their own, so that anonymous ones cannot hide them. */
  #nextAt = { token: -Infinity, cookie: -Infinity, anonymous: -Infinity };

  /** @param {Api.RequestLimiterOptions<Request>} settings */
  constructor({ client, skip }) {
    this.#client = client;
    this.#skip = skip;
  }

  /**
   * @param {any} request
   * @param {any} response
   * @param {Api.MiddlewareLimit<Request>[]} rules The limits that the check has left out.
   * @returns {void}
   */
  watch(request, response, rules) {
    const raw = response?.raw ?? response;
    if (typeof raw?.once !== "function" || !request || !this.#isSampled(request.headers)) return;
    const { url, baseUrl } = request;
    raw.once("close", () => {
      if (maySignIn(request, raw)) return;
      // An Express router changes the URL, and a limit that depends on the path was left out on purpose.
      const later = request.url === url ? request : Object.create(request, Object.getOwnPropertyDescriptors({ url, baseUrl }));
      for (const rule of rules) this.#examine(later, rule).catch(() => {});
    });
  }

  /**
   * @param {Record<string, unknown> | undefined} headers
   * @returns {boolean}
   */
  #isSampled(headers) {
    const withoutToken = headers?.cookie ? "cookie" : "anonymous";
    const kind = (headers?.authorization ?? headers?.["x-api-key"]) ? "token" : withoutToken;
    const now = performance.now();
    if (now < this.#nextAt[kind]) return false;
    this.#nextAt[kind] = Math.max(this.#nextAt[kind], now - (SAMPLE_BURST - 1) * SAMPLE_INTERVAL_MS) + SAMPLE_INTERVAL_MS;
    return true;
  }

  /**
   * @param {Request} request
   * @param {Api.MiddlewareLimit<Request>} rule
   * @returns {Promise<void>}
   */
  async #examine(request, { policy, key, skip }) {
    // The address is known from the start.
    if (!key || (await this.#skip?.call(undefined, request)) || (await skip?.(request))) return;
    const name = typeof policy === "function" ? await policy(request) : policy;
    if (name === undefined || ((await key(request)) ?? "") === "") return;
    const advice = "put this limiter after your authentication, and one with ifUnchecked before it";
    warn(this.#client, "late key", `the limit ${JSON.stringify(name)} was not applied, as the request had its key only after the check; ${advice}`);
  }
}

module.exports = { LateKeys };
