// Turns the gateway's answers into the results of calls.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Answer } from "./transport.js" */

const { QuorateError } = require("./error.js");
const { rows } = require("./listing.js");

/** The members of a denial that name no key. */
const PROBLEM_MEMBERS = ["type", "title", "status", "detail", "policies", "retry_after_seconds", "violated-policies"];

/**
 * @param {Record<string, any>} body
 * @returns {any}
 */
function camelCased(body) {
  const entries = Object.entries(body).filter(([name]) => !PROBLEM_MEMBERS.includes(name));
  return Object.fromEntries(entries.map(([name, value]) => [name.replace(/_(.)/g, (_, c) => c.toUpperCase()), value]));
}

/**
 * @param {Headers} headers
 * @returns {Api.Replayable}
 */
function replayMark(headers) {
  return headers.get("idempotent-replayed") === "true" ? { replayed: true } : {};
}

/**
 * @param {Answer} answer
 * @returns {Api.Decision}
 */
function decision({ body, headers }) {
  if (typeof body.allowed !== "boolean" || !Array.isArray(body.limits)) {
    throw new QuorateError("protocol", "the answer is no decision; check the gateway's URL", { mayHaveCharged: true });
  }
  const problem = Object.entries(body).filter(([name]) => PROBLEM_MEMBERS.includes(name));
  return {
    ...camelCased(body),
    ...replayMark(headers),
    limits: body.limits.map(camelCased),
    headers: Object.fromEntries([...headers].filter(([name]) => /^(retry-after$|(x-)?ratelimit)/.test(name))),
    ...(problem.length > 0 && { problem: Object.fromEntries(problem) }),
  };
}

/**
 * @param {Record<string, any>} body
 * @returns {any}
 */
function withScheduled(body) {
  return { ...camelCased(body), ...(body.scheduled && { scheduled: camelCased(body.scheduled) }) };
}

/**
 * @param {Record<string, any>} body
 * @returns {Api.Usage[]}
 */
function usageRows(body) {
  return rows(body, "usage").map((row) => ({ closing: false, incomplete: false, ...camelCased(row) }));
}

/**
 * @param {Record<string, any>} body
 * @returns {Api.Explanation}
 */
function explanation(body) {
  const policies = rows(body, "policies").map((report) => ({
    ...camelCased(report),
    ...(report.override && { override: camelCased(report.override) }),
    recentDenials: rows(report, "recent_denials").map(camelCased),
  }));
  return { ...withScheduled(body), policies };
}

module.exports = { camelCased, decision, explanation, replayMark, usageRows, withScheduled };
