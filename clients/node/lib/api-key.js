// A key for a secret in a header. It is the hash that the gateway and the other clients use, so no secret reaches the cluster.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { headerOf } = require("./headers.js");
const { requestOf } = require("./hono-request.js");
const { sha256 } = require("./keys.js");

const HEADER_NAME = /^[\w!#$%&'*+.^`|~-]+$/;
const BEARER = /^bearer[ \t]+(.+)$/i;
const KEY_HEX_DIGITS = 32;

/**
 * Returns the value of a header that occurs exactly once.
 * @param {any} request That of Node, of a framework, or of `fetch`.
 * @param {string} name In lowercase.
 * @returns {string | undefined}
 */
function singleValue(request, name) {
  const value = headerOf(request, name);
  if (value === undefined) return undefined;
  /** @type {string[] | undefined} */
  const lines = (request.raw ?? request).rawHeaders;
  // A `Request` shows a repeat only by the separator.
  if (!lines) return value.includes(",") ? undefined : value;
  // Node joins some repeated headers, and drops the repeats of others.
  return lines.filter((text, index) => index % 2 === 0 && text.toLowerCase() === name).length > 1 ? undefined : value;
}

/** @type {typeof Api.apiKey} */
function apiKey(header) {
  if (typeof header !== "string" || !HEADER_NAME.test(header)) throw new TypeError('apiKey needs the name of a header, as in apiKey("x-api-key")');
  const name = header.toLowerCase();
  return async (request) => {
    const value = singleValue(requestOf(request), name)?.replace(/^[ \t]+|(?<![ \t])[ \t]+$/g, "");
    const secret = name === "authorization" ? value?.match(BEARER)?.[1] : value;
    if (!secret) return undefined;
    // Each character of a header stands for one byte.
    const hash = await sha256(Uint8Array.from(secret, (character) => character.charCodeAt(0)));
    return hash.slice(0, KEY_HEX_DIGITS);
  };
}

module.exports = { apiKey };
