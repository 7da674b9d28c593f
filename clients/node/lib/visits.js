// What the limiters have done with each request, so that they charge it once between them.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Ending } from "./ending.js" */

/**
 * @typedef {object} Visit
 * @property {boolean} isSeen Whether a limiter without `ifUnchecked` has run.
 * @property {boolean} isAnswered Whether a limiter with `ifUnchecked` has begun its check, as the response has started.
 * @property {Api.Limit[]} limits The limits that have been checked.
 * @property {Api.Rejected} [refusal]
 * @property {Ending[]} [endings] The grants whose bills depend on how the request ends.
 */

/**
 * Fastify's requests are here as their `raw` request too.
 * @type {WeakMap<object, Visit>}
 */
const visits = new WeakMap();

/** @type {(value: unknown) => boolean} */
const isObject = (value) => typeof value === "object" && value !== null;

/**
 * @param {any} request
 * @returns {Visit}
 */
function visitOf(request) {
  const known = visits.get(request) ?? visits.get(request?.raw);
  if (known) return known;
  const visit = { isSeen: false, isAnswered: false, limits: [] };
  if (isObject(request)) visits.set(request, visit);
  if (isObject(request?.raw)) visits.set(request.raw, visit);
  return visit;
}

module.exports = { visitOf };
