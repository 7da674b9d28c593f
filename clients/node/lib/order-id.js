// Binds the ID that a customer supplies to the request's method, target and body, so that different orders never share a grant.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { headerOf } = require("./headers.js");
const { sha256 } = require("./keys.js");
const { bodyOf, joinBytes } = require("./order-body.js");

const LENGTH_BYTES = 8;

/**
 * @param {string | Uint8Array} part
 * @returns {Uint8Array[]}
 */
function withLength(part) {
  const bytes = typeof part === "string" ? new TextEncoder().encode(part) : part;
  const length = new DataView(new ArrayBuffer(LENGTH_BYTES));
  length.setBigUint64(0, BigInt(bytes.length));
  return [new Uint8Array(length.buffer), bytes];
}

/**
 * Returns the path with its mount prefix, and the query.
 * @param {any} request
 * @returns {string}
 */
function targetOf(request) {
  // The URL of a `Request` also has the host, which a retry may change.
  return String(request?.originalUrl ?? request?.url ?? "").replace(/^https?:\/\/[^/?]*/, "");
}

/**
 * Returns the request ID to send. It throws if it cannot see the body, and `supplied` has no digest.
 * @param {any} request
 * @param {Api.SuppliedId} supplied
 * @returns {Promise<{ requestId?: string, isTooLarge?: true }>} Empty if the request has no ID.
 */
async function orderId(request, supplied) {
  const isOrder = typeof supplied === "object" && supplied !== null && "id" in supplied;
  const id = (isOrder ? supplied.id : supplied) ?? "";
  if (id === "") return {};
  if (typeof id !== "string" || (isOrder && typeof supplied.bodyDigest !== "string")) {
    throw new TypeError("requestId must return a string, or { id, bodyDigest } with two strings");
  }
  const body = isOrder ? supplied.bodyDigest : await bodyOf(request);
  if (body === undefined) return { isTooLarge: true };
  // The same bytes can be different orders as JSON and as a form.
  const mediaType = isOrder ? "" : (headerOf(request, "content-type") ?? "").split(";")[0].trim().toLowerCase();
  const parts = [String(request?.method ?? ""), targetOf(request), id, mediaType, body];
  return { requestId: `order:${await sha256(joinBytes(parts.flatMap(withLength)))}` };
}

module.exports = { orderId };
