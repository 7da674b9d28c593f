// The option `ifUnchecked`: checks a request when its response starts, unless another limiter has done so.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Admitter } from "./admission.js" */
/** @import { Framework } from "./middleware.js" */

const { failure } = require("./admission.js");
const { HeldResponse } = require("./held-response.js");
const { hasToken } = require("./late-keys.js");
const { sleep } = require("./time.js");
const { visitOf } = require("./visits.js");
const { errorText, warn } = require("./warn.js");

/** @typedef {{ method?: string, headers: Record<string, unknown>, user?: unknown, auth?: unknown }} Head */

const ADD_LIMITER = "add a limiter after its authentication, or exempt it by the skip of the limiter with ifUnchecked";
const TOO_LATE =
  "a request with a token had its user before the limiter with ifUnchecked, so wrong tokens may never reach that limiter; " +
  "put it before your authentication";

/** @type {(status: number) => boolean} */
const isSuccess = (status) => status >= 200 && status < 300;

/**
 * A browser sends no credentials in a preflight, so a request that has some may be a guess.
 * @param {Head} request
 * @returns {boolean}
 */
function isPreflight({ method, headers }) {
  const hasCredentials = headers.authorization !== undefined || headers.cookie !== undefined;
  return method === "OPTIONS" && Boolean(headers.origin && headers["access-control-request-method"]) && !hasCredentials;
}

/** @type {(request: Head) => boolean} */
const isRead = ({ method }) => method === "GET" || method === "HEAD";

/**
 * Returns whether a limit by address is all that the request needs. A browser sends its cookies for static files too.
 * @param {Head} request
 * @param {unknown} route
 * @returns {boolean}
 */
function isPublic(request, route) {
  return isRead(request) && !hasToken(request.headers) && (!request.headers.cookie || String(route).endsWith("*"));
}

/**
 * Returns a function that prepares the check of a request, and lets it go on.
 * @template Request
 * @param {Admitter<Request>} admitter
 * @param {Framework} framework
 * @param {object} client
 * @returns {(request: Request & Head, response: any) => Promise<boolean>}
 */
function uncheckedLimiter({ select, decide, choosesPolicy }, framework, client) {
  /** Whether a token has arrived here without its user, which shows that wrong ones do. */
  let precedesRefusals = false;

  /**
   * @param {Request} request
   * @param {Api.HeaderSource} response
   * @param {Api.Limit[] | Api.Rejected} limits
   * @returns {Promise<Api.Admission>}
   */
  async function check(request, response, limits) {
    if (!Array.isArray(limits)) return limits;
    try {
      const admission = await decide(request, response, limits);
      if (admission.allowed && admission.decision?.delayMs) await sleep(admission.decision.delayMs);
      return admission;
    } catch (error) {
      // The response has started, so no error handler of the framework can log this.
      warn(client, "unchecked", `a request that no other limiter saw cannot be checked, and may get 500: ${errorText(error)}`);
      return failure(limits);
    }
  }

  /**
   * Returns the function that decides about a response that starts, or nothing if it may be sent.
   * @param {Request & Head} request
   * @param {Api.HeaderSource} response
   * @param {Api.Limit[] | Api.Rejected} limits
   * @param {number} status
   * @returns {(() => Promise<Api.Admission>) | undefined}
   */
  function judge(request, response, limits, status) {
    const visit = visitOf(request);
    /** @type {(other: { policy: string }) => boolean} */
    const isOwn = ({ policy }) => !Array.isArray(limits) || limits.some((one) => one.policy === policy);
    const { refusal } = visit;
    if (refusal) {
      const mayBeOwn = visit.limits.some(isOwn) && !refusal.decision?.limits?.some((one) => one.allowed && isOwn(one));
      // It is sent as this limiter would send it. A cookie or another header would tell a guesser that the token is right.
      return mayBeOwn && status === refusal.status ? async () => refusal : undefined;
    }
    if (visit.limits.some((one) => choosesPolicy || isOwn(one)) || (isSuccess(status) && isPreflight(request))) return undefined;
    // After 401 or 403, the other limiter may have stood before authentication.
    if (visit.isSeen && status !== 401 && status !== 403) {
      if (isSuccess(status) && visit.limits.length > 0 && Array.isArray(limits)) {
        const advice = "add it to the limiter after authentication, or a right token passes where a wrong one gets 429";
        warn(client, "no own check", `a request was served without a check of ${JSON.stringify(limits[0].policy)}; ${advice}`);
      }
      return undefined;
    }
    const route = isSuccess(status) && request.method !== "OPTIONS" ? framework.route(request) : undefined;
    if (route !== undefined && !isPublic(request, route)) {
      warn(client, "no check", `the route ${request.method} ${route} was served without a check; ${ADD_LIMITER}`);
    }
    return async () => {
      visit.isAnswered = true;
      const admission = await check(request, response, limits);
      if (Array.isArray(limits)) visit.limits.push(...limits);
      if (admission.allowed) return admission;
      if (status >= 400 || isRead(request)) return (visit.refusal = admission);
      // The work may be done, so the caller must get its result.
      warn(client, "kept", `a ${request.method} request that its limit refuses was served without a check; ${ADD_LIMITER}`);
      return { allowed: true, headers: {} };
    };
  }

  return async (request, response) => {
    // Routers change the path later, and a closed connection has no address.
    const limits = await select(request);
    if (Array.isArray(limits) && limits.length === 0) return true;
    if (!precedesRefusals && hasToken(request.headers)) {
      if (request.user || request.auth) warn(client, "after authentication", TOO_LATE);
      else precedesRefusals = true;
    }
    const earlierHeaders = response.getHeaders();
    const held = new HeldResponse(framework.raw(response), (status) => {
      const verdict = judge(request, response, limits, status);
      return verdict && (() => void finish(verdict()));
    });
    /** @param {Promise<Api.Admission>} verdict */
    async function finish(verdict) {
      try {
        const admission = await verdict;
        if (admission.allowed) held.release(admission.headers);
        else held.replace(admission, earlierHeaders);
      } catch (error) {
        held.fail(client, error);
      }
    }
    return true;
  };
}

module.exports = { uncheckedLimiter };
