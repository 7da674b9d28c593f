// Reads the headers of a request, and combines the rate limit headers of stacked middleware.
"use strict";
/** @import * as Api from "../types.d.ts" */

/** Each of these has three headers that describe one limit. */
const TRIPLES = ["x-ratelimit", "ratelimit"].map((prefix) => ["remaining", "limit", "reset"].map((part) => `${prefix}-${part}`));
const LISTS = ["ratelimit", "ratelimit-policy"];
/** A comma inside a quoted string does not end an item. */
const ITEM = /(?:"(?:[^"\\]|\\.)*"|[^,"])+/g;

/**
 * @param {any} request That of Node, of a framework, or of `fetch`.
 * @param {string} name In lowercase.
 * @returns {string | undefined}
 */
function headerOf({ headers }, name) {
  const value = typeof headers?.get === "function" ? headers.get(name) : headers?.[name];
  return typeof value === "string" ? value : undefined;
}

/**
 * @param {unknown} list A header's value, or an array of its lines.
 * @returns {string[]}
 */
function items(list) {
  return (String(list).match(ITEM) ?? []).map((item) => item.trim());
}

/**
 * Joins two lists. Earlier items in the syntax of another draft are dropped, because no client could parse the mix.
 * @param {string[]} earlier
 * @param {string[]} own
 * @param {number | undefined} reportedQuota The value of `RateLimit-Limit`, if that describes an earlier limit.
 * @returns {string[]}
 */
function joined(earlier, own, reportedQuota) {
  const isNamed = (/** @type {string} */ item) => item.startsWith('"');
  if (own.some(isNamed)) return [...earlier.filter(isNamed), ...own];
  // Draft 6 forbids listing a quota twice.
  const byQuota = new Map(earlier.filter((item) => /^\d/.test(item)).map((item) => [parseInt(item), item]));
  for (const item of own) {
    const quota = parseInt(item);
    if (quota !== reportedQuota || !byQuota.has(quota)) byQuota.set(quota, item);
  }
  return [...byQuota.values()];
}

/**
 * Returns the headers to set on `response`, so that it reports the denial or else the tightest limit, and lists all limits.
 * On a tie, the earlier middleware's limit stays.
 * @param {Api.Decision} decision
 * @param {Api.HeaderSource} [response]
 * @returns {Record<string, string>}
 */
function stackedHeaders(decision, response) {
  const headers = { ...decision.headers };
  if (!response) return headers;
  for (const names of TRIPLES) {
    const own = headers[names[0]];
    if (decision.allowed && own !== undefined && Number(response.getHeader(names[0]) ?? Infinity) <= Number(own)) {
      for (const name of names) delete headers[name];
    }
  }
  for (const name of LISTS) {
    const earlier = headers[name] && response.getHeader(name);
    if (!earlier) continue;
    const reportedQuota = headers["ratelimit-limit"] ? undefined : Number(response.getHeader("ratelimit-limit"));
    headers[name] = joined(items(earlier), items(headers[name]), reportedQuota).join(", ");
  }
  return headers;
}

module.exports = { headerOf, stackedHeaders };
