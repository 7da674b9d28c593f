// Keys that come from requests, whose content a caller chooses.
"use strict";

const { addressKey } = require("./address.js");

const LONGEST_BYTES = 1024;

/**
 * Returns the SHA-256 of `text` in lowercase hexadecimal.
 * @param {string} text
 * @returns {Promise<string>}
 */
async function sha256(text) {
  const hash = new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(text)));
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
 * @param {number} [longestBytes]
 * @returns {Promise<string>}
 */
async function bounded(key, longestBytes) {
  return ifShort(key, longestBytes) ?? `sha256:${await sha256(key)}`;
}

module.exports = { addressKey, bounded, ifShort, sha256 };
