"use strict";
/** @import * as Api from "../types.d.ts" */

const OUTAGES = new Set(["unavailable", "overloaded", "deadline"]);

/** @implements {Api.QuorateError} */
class QuorateError extends Error {
  /**
   * @param {string} code
   * @param {string} message
   * @param {{ mayHaveCharged?: boolean, cause?: unknown }} [details]
   */
  constructor(code, message, { mayHaveCharged = false, cause } = {}) {
    super(message, cause === undefined ? {} : { cause });
    this.name = "QuorateError";
    this.code = code;
    this.mayHaveCharged = mayHaveCharged;
    this.isUnavailable = OUTAGES.has(code);
  }
}

/**
 * The errors of calls that a gateway has answered. After such a 503, the policy has had its say.
 * @type {WeakSet<Api.QuorateError>}
 */
const fromGateway = new WeakSet();

/**
 * The status behind each error of a call that something other than a gateway has answered.
 * @type {WeakMap<Api.QuorateError, number>}
 */
const proxyStatuses = new WeakMap();

/**
 * Marks `error` as those of `http-errors` are, so that Express, Fastify and NestJS all answer it with `status`.
 * @param {Error} error
 * @param {number} status
 * @returns {Error}
 */
function withStatus(error, status) {
  return Object.assign(error, { status, statusCode: status, expose: true });
}

module.exports = { QuorateError, fromGateway, proxyStatuses, withStatus };
