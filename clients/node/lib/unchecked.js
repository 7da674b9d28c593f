// The option `ifUnchecked`: checks a request when its response starts, unless another limiter has seen it.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Admitter } from "./admission.js" */
/** @import { Framework } from "./middleware.js" */

const { failure, wasSeen } = require("./admission.js");
const { HeldResponse } = require("./held-response.js");
const { sleep } = require("./time.js");
const { errorText, warn } = require("./warn.js");

/** @typedef {{ method?: string, headers: Record<string, unknown> }} Head */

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

/**
 * Returns whether the response shows that no work was done. Otherwise its caller must get it.
 * @param {Head} request
 * @param {number} status
 * @returns {boolean}
 */
function isReplaceable({ method }, status) {
  return isSuccess(status) ? method === "GET" || method === "HEAD" : status >= 300 && status < 500;
}

/**
 * Returns a function that prepares the check of a request, and lets it go on.
 * @template Request
 * @param {Admitter<Request>} admitter
 * @param {Framework} framework
 * @param {object} client
 * @returns {(request: Request & Head, response: any) => Promise<boolean>}
 */
function uncheckedLimiter({ select, decide }, framework, client) {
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

  return async (request, response) => {
    // Routers change the path later, and a closed connection has no address.
    const limits = await select(request);
    if (Array.isArray(limits) && limits.length === 0) return true;
    const earlierHeaders = response.getHeaders();
    const raw = framework.raw(response);
    const held = new HeldResponse(raw, (status) => {
      if (wasSeen(request) || (isSuccess(status) && isPreflight(request))) return false;
      const route = isSuccess(status) && request.method !== "OPTIONS" ? framework.route(request) : undefined;
      if (route !== undefined) {
        const advice = "add a limiter after its authentication, or exempt it by the skip of the limiter with ifUnchecked";
        warn(client, "no check", `the route ${request.method} ${route} was served without a check; ${advice}`);
      }
      check(request, response, limits)
        .then((admission) => {
          if (admission.allowed) held.release(admission.headers);
          else if (isReplaceable(request, status)) held.replace(admission, earlierHeaders, framework.setsLength);
          else held.release({});
        })
        .catch((error) => {
          warn(client, "bad response", `the application's response cannot be sent, so its connection is closed: ${errorText(error)}`);
          raw.destroy();
        });
      return true;
    });
    return true;
  };
}

module.exports = { uncheckedLimiter };
