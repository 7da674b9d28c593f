// Warns if a limit was left out of a check, and would have applied by the end of the request. Authentication then runs too late.
// Also warns if requests have tokens, and a limit never finds its key.
//
// That takes a second call of the application's functions, so only a sample of requests is examined.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { headerOf } = require("./headers.js");
const { warn } = require("./warn.js");

const SAMPLE_BURST = 4;
const SAMPLE_INTERVAL_MS = 1000;
const KEYLESS_TOKEN_REQUESTS = 10;

/** @type {(request: unknown) => boolean} */
const hasToken = (request) => Boolean(headerOf(request, "authorization") ?? headerOf(request, "x-api-key"));

/**
 * Returns whether the handler may have signed the caller in. Such a request rightly gets its user after the check.
 * @param {any} request
 * @param {{ statusCode?: number }} response
 * @returns {boolean}
 */
function maySignIn(request, { statusCode = 200 }) {
  const isRedirect = statusCode >= 300 && statusCode < 400 && statusCode !== 304;
  return !hasToken(request) && (request.method === "POST" || isRedirect);
}

/** @template Request */
class LateKeys {
  #client;
  #skip;
  /** The earliest time of the next sample. Requests with credentials have their own, so that anonymous ones cannot hide them. */
  #nextAt = { token: -Infinity, cookie: -Infinity, anonymous: -Infinity };
  /**
   * For each limit, the number of requests with a token that it has left out; -Infinity once it has applied.
   * @type {Map<Api.MiddlewareLimit<Request>, number>}
   */
  #misses = new Map();

  /** @param {Api.RequestLimiterOptions<Request>} settings */
  constructor({ client, skip }) {
    this.#client = client;
    this.#skip = skip;
  }

  /** @param {Api.MiddlewareLimit<Request>} rule A limit that applies to a request. */
  recordKey(rule) {
    this.#misses.set(rule, -Infinity);
  }

  /**
   * @param {any} request
   * @param {any} response
   * @param {Api.MiddlewareLimit<Request>[]} rules The limits that the check has left out.
   * @param {boolean} isMiss False if the request is exempt from a whole list of limits, which says nothing about their keys.
   * @returns {void}
   */
  watch(request, response, rules, isMiss) {
    const raw = response?.raw ?? response;
    if (typeof raw?.once !== "function" || !request) return;
    const counts = isMiss && hasToken(request);
    let isDue = false;
    for (const rule of counts ? rules : []) {
      const misses = (this.#misses.get(rule) ?? 0) + 1;
      this.#misses.set(rule, misses);
      isDue ||= misses === KEYLESS_TOKEN_REQUESTS;
    }
    if (!this.#isSampled(request) && !isDue) return;
    const { url, baseUrl } = request;
    raw.once("close", () => {
      if (maySignIn(request, raw)) return;
      // An Express router changes the URL, and a limit that depends on the path was left out on purpose.
      const later = request.url === url ? request : Object.create(request, Object.getOwnPropertyDescriptors({ url, baseUrl }));
      for (const rule of rules) {
        this.#examine(later, rule).catch(() => {});
        if (counts && (this.#misses.get(rule) ?? 0) >= KEYLESS_TOKEN_REQUESTS) void this.#examineKey(later, rule);
      }
    });
  }

  /**
   * @param {unknown} request
   * @returns {boolean}
   */
  #isSampled(request) {
    const withoutToken = headerOf(request, "cookie") ? "cookie" : "anonymous";
    const kind = hasToken(request) ? "token" : withoutToken;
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

  /**
   * A limit that is skipped although it has a key is meant for other routes.
   * @param {Request} request
   * @param {Api.MiddlewareLimit<Request>} rule
   * @returns {Promise<void>}
   */
  async #examineKey(request, { policy, key }) {
    try {
      if (!key || ((await key(request)) ?? "") !== "") return;
    } catch {
      // As with `request.user.id` without a user.
    }
    const name = typeof policy === "string" ? `the limit ${JSON.stringify(policy)}` : "a limit";
    const advice = "its key and skip must read what your authentication sets, such as request.auth, and that must not appear only after the check";
    warn(this.#client, "no key", `requests carry tokens, but ${name} has never found its key; ${advice}`);
  }
}

module.exports = { LateKeys, hasToken };
