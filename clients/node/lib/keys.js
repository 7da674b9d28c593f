// Keys and request IDs that come from requests, whose content a caller chooses.
"use strict";

const { addressKey } = require("./address.js");

const LONGEST_BYTES = 1024;
const LONGEST_REQUEST_ID_BYTES = 255;
/** The form of the IDs that clients derive from others. */
const DERIVED_ID = /^(after|sha256):[0-9a-f]{64}$/;

/**
 * Returns the SHA-256 of `data` in lowercase hexadecimal.
 * @param {string | Uint8Array<ArrayBuffer>} data
 * @returns {Promise<string>}
 */
async function sha256(data) {
  const bytes = typeof data === "string" ? new TextEncoder().encode(data) : data;
  const hash = new Uint8Array(await crypto.subtle.digest("SHA-256", bytes));
  return Array.from(hash, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/**
 * Returns `key`, or `undefined` if the cluster would refuse its length.
 * @param {string} key
 * @param {number} [longestBytes]
 * @returns {string | undefined}
 */
function ifShort(key, longestBytes = LONGEST_BYTES) {
  // A UTF-16 code unit takes at most three bytes.
  const fits = key.length * 3 <= longestBytes || new TextEncoder().encode(key).length <= longestBytes;
  return fits ? key.toWellFormed() : undefined;
}

/**
 * Returns `key`, or its hash if the cluster would refuse its length.
 * @param {string} key
 * @returns {Promise<string>}
 */
async function bounded(key) {
  return ifShort(key) ?? `sha256:${await sha256(key)}`;
}

/**
 * Returns `text` in generalized UTF-8, where a lone surrogate has three bytes of its own. `TextEncoder` gives all the same ones.
 * @param {string} text
 * @returns {Uint8Array<ArrayBuffer>}
 */
function losslessBytes(text) {
  const encoder = new TextEncoder();
  const bytes = new Uint8Array(text.length * 3);
  let length = 0;
  for (const [index, part] of text.split(/(\p{Surrogate})/u).entries()) {
    if (index % 2 === 0) {
      length += encoder.encodeInto(part, bytes.subarray(length)).written;
    } else {
      const unit = part.charCodeAt(0);
      bytes.set([0xe0 | (unit >> 12), 0x80 | ((unit >> 6) & 0x3f), 0x80 | (unit & 0x3f)], length);
      length += 3;
    }
  }
  return bytes.subarray(0, length);
}

/**
 * Returns the request ID that middleware sends for `supplied`. Different IDs stay different, and none is another's successor.
 * @param {string} supplied
 * @returns {Promise<string>}
 */
async function sentRequestId(supplied) {
  const isKept = ifShort(supplied, LONGEST_REQUEST_ID_BYTES) === supplied && !DERIVED_ID.test(supplied);
  return isKept ? supplied : `sha256:${await sha256(losslessBytes(supplied))}`;
}

module.exports = { addressKey, bounded, ifShort, sentRequestId, sha256 };
