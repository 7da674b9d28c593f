// Turns a response, or the lack of one, into the outcome of an attempt.
"use strict";
/** @import { Identity } from "../identity.js" */
/** @import { Stop } from "../stop.js" */

const { QuorateError, fromGateway, proxyStatuses } = require("../error.js");

/** A load balancer sends these if it reaches no gateway. */
const PROXY_OUTAGES = [502, 503, 504];
/** Failed verifications of the gateway's certificate. They are no outage, so they must not fail open. */
const UNTRUSTED = /CERT|UNABLE_TO_VERIFY|^ERR_(SSL|TLS)_/;
/** Deno's errors have no codes. */
const UNTRUSTED_IN_DENO = /invalid peer certificate/;

/**
 * @typedef {object} Attempt
 * @property {{ route: string, identity?: Identity, isReadOnly?: boolean, isRepeatable?: boolean, isResentIfLost?: boolean }} call
 * @property {string} url
 * @property {Record<string, string>} headers
 * @property {string} body
 * @property {number} timeoutMs
 * @property {Stop} stop Ends the attempt.
 * @property {{ aborted: boolean }} [unsentStop] Once it has aborted, a single request that is not yet written never is.
 */

/** @typedef {{ body: Record<string, any>, headers: Record<string, string> }} Answer The headers have lowercase names. */
/** @typedef {Answer | QuorateError} Outcome */

/**
 * @param {string} url
 * @param {any} error Its `cause` is the socket's error, except in Bun, where it has the code itself.
 * @param {boolean} isSent Whether any byte of the request may have been sent.
 * @returns {QuorateError}
 */
function networkError(url, error, isSent) {
  const code = String(error.cause?.code ?? error.code);
  const message = `cannot call ${url}: ${error.cause?.message || error.cause?.code || error.message}`;
  if (UNTRUSTED.test(code) || UNTRUSTED_IN_DENO.test(message)) return new QuorateError("forbidden", message, { cause: error });
  if (code === "HPE_INVALID_CONSTANT") {
    const advice = "use the port of the HTTP API, such as 8080, and https:// if it has a certificate";
    return new QuorateError("protocol", `${message}; ${advice}`, { mayHaveCharged: true, cause: error });
  }
  return new QuorateError("unavailable", message, { mayHaveCharged: isSent, cause: error });
}

/**
 * @param {string} text
 * @returns {any} Undefined unless the text is JSON.
 */
function parse(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/**
 * @param {string} url
 * @param {number} status
 * @param {Record<string, string>} headers
 * @param {any} body
 * @returns {Outcome}
 */
function read(url, status, headers, body) {
  if (typeof body?.code === "string" && typeof body.may_have_charged === "boolean") {
    const error = new QuorateError(body.code, body.detail, { mayHaveCharged: body.may_have_charged });
    fromGateway.add(error);
    return error;
  }
  if ((status === 200 && body instanceof Object) || (status === 429 && body?.allowed === false)) return { body, headers };
  const code = PROXY_OUTAGES.includes(status) ? "unavailable" : "protocol";
  const error = new QuorateError(code, `${url} answered ${status}, but not as a gateway does`, { mayHaveCharged: true });
  proxyStatuses.set(error, status);
  return error;
}

/**
 * @param {Attempt} attempt
 * @returns {QuorateError}
 */
function noAnswer({ timeoutMs, url }) {
  const message = `${url} gave no answer in ${timeoutMs} ms; it or its cluster may be down`;
  return new QuorateError("deadline", message, { mayHaveCharged: true });
}

module.exports = { PROXY_OUTAGES, networkError, noAnswer, parse, read };
