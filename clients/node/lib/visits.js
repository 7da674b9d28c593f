// What the limiters of one request know about each other.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Ending } from "./ending.js" */
/** @import { Proxies } from "./proxies.js" */
/** @import { Ticket } from "./ticket.js" */

const { isObject } = require("./options.js");

/**
 * @typedef {object} Visit
 * @property {{ client: object, limits: Api.Limit[] }[]} seen The limits of each limiter that the request has passed.
 * @property {Ticket[]} tickets Those of the request's guards, until a limiter finds them settled.
 * @property {Ending[]} endings The grants whose bills depend on how the request ends.
 * @property {Proxies} [proxies] Those of the latest limiter that has a list.
 */

/**
 * Fastify's requests are here as their `raw` request too.
 * @type {WeakMap<object, Visit>}
 */
const visits = new WeakMap();

/** @type {() => Visit} */
const newVisit = () => ({ seen: [], tickets: [], endings: [] });

/**
 * @param {any} request
 * @returns {Visit}
 */
function visitOf(request) {
  const known = visits.get(request) ?? visits.get(request?.raw);
  if (known) return known;
  const visit = newVisit();
  if (isObject(request)) visits.set(request, visit);
  if (isObject(request?.raw)) visits.set(request.raw, visit);
  return visit;
}

/**
 * @param {object} request It has been answered, and may be passed to the limiters again.
 * @returns {void}
 */
function forgetVisit(request) {
  visits.delete(request);
}

module.exports = { forgetVisit, newVisit, visitOf };
