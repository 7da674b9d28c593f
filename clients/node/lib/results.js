// Turns the gateway's answers into the results of calls.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Answer } from "./transport.js" */

const { QuorateError } = require("./error.js");
const { rows } = require("./listing.js");

/** The members of a denial that name no key. */
const PROBLEM_MEMBERS = new Set(["type", "title", "status", "detail", "policies", "retry_after_seconds", "violated-policies"]);
const PASSED_HEADERS = /^(retry-after$|(x-)?ratelimit)/;
const MAX_CACHED_NAMES = 512;

/** @type {Map<string, string>} */
const camelNames = new Map();

/**
 * @param {string} name
 * @returns {string}
 */
function camelName(name) {
  let camel = camelNames.get(name);
  if (camel === undefined) {
    camel = name.replace(/_(.)/g, (_, c) => c.toUpperCase());
    if (camelNames.size < MAX_CACHED_NAMES) camelNames.set(name, camel);
  }
  return camel;
}

/**
 * @param {Record<string, any>} body
 * @returns {any}
 */
function camelCased(body) {
  /** @type {Record<string, unknown>} */
  const result = {};
  for (const name of Object.keys(body)) {
    if (!PROBLEM_MEMBERS.has(name)) result[camelName(name)] = body[name];
  }
  return result;
}

/**
 * @param {Record<string, string>} headers
 * @returns {Api.Replayable}
 */
function replayMark(headers) {
  return headers["idempotent-replayed"] === "true" ? { replayed: true } : {};
}

/**
 * @param {Record<string, string>} headers
 * @returns {Record<string, string>}
 */
function passedHeaders(headers) {
  /** @type {Record<string, string>} */
  const passed = {};
  for (const name in headers) {
    if (PASSED_HEADERS.test(name)) passed[name] = headers[name];
  }
  return passed;
}

/**
 * @param {Answer} answer
 * @returns {Api.Decision}
 */
function decision({ body, headers }) {
  if (typeof body.allowed !== "boolean" || !Array.isArray(body.limits)) {
    throw new QuorateError("protocol", "the answer is no decision; check the gateway's URL", { mayHaveCharged: true });
  }
  const result = Object.assign(camelCased(body), replayMark(headers));
  result.limits = body.limits.map(camelCased);
  result.headers = passedHeaders(headers);
  for (const name of body.allowed ? [] : Object.keys(body)) {
    if (PROBLEM_MEMBERS.has(name)) (result.problem ??= {})[name] = body[name];
  }
  return result;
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
