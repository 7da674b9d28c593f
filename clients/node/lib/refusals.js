// The responses with which middleware refuses a request. They are those of the Rust client's tower layer.
"use strict";
/** @import * as Api from "../types.d.ts" */

/** The status of a request that nobody waits for any more. */
const ENDED = 499;

/** @type {Record<"noKey" | "tooLarge" | "aboveMax" | "outage" | "ended", (policies: string[]) => Record<string, unknown>>} */
const PROBLEMS = {
  noKey: (policies) => ({
    status: 400,
    title: "Bad Request",
    detail: "cannot check the rate limit: the request has no valid caller identity",
    policies,
  }),
  tooLarge: (policies) => ({
    status: 413,
    title: "Content Too Large",
    detail: "the body is too large for a request with an ID; nothing was charged",
    policies,
  }),
  aboveMax: (policies) => ({
    status: 429,
    title: "Too Many Requests",
    detail: `this request costs more than the limit ${policies.join(" or ")} lets one request cost; waiting does not help`,
    policies,
  }),
  outage: (policies) => ({
    status: 503,
    title: "Service Unavailable",
    detail: "the rate limit for this request could not be checked; try again a little later",
    policies,
    retry_after_seconds: 1,
  }),
  ended: (policies) => ({
    status: ENDED,
    title: "Client Closed Request",
    detail: "the request was closed or answered before its handler could start",
    policies,
  }),
};

/**
 * @param {keyof typeof PROBLEMS | Record<string, unknown>} cause A kind of refusal, or the problem of a denial.
 * @param {readonly { policy: string }[]} limits
 * @param {Record<string, string>} [limitHeaders]
 * @returns {Api.Rejected}
 */
function refusal(cause, limits, limitHeaders) {
  const problem = typeof cause === "string" ? PROBLEMS[cause](limits.map((one) => one.policy)) : cause;
  /** @type {Record<string, string>} */
  const headers = { ...limitHeaders, "content-type": "application/problem+json", "cache-control": "no-store" };
  if (problem.retry_after_seconds !== undefined) headers["retry-after"] = `${problem.retry_after_seconds}`;
  return { allowed: false, status: Number(problem.status), headers, body: JSON.stringify(problem) };
}

module.exports = { ENDED, refusal };
