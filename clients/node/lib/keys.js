// Keys that come from requests, whose content a caller chooses.
"use strict";

const LONGEST_BYTES = 1024;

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
 * @returns {string | undefined}
 */
function ifShort(key) {
  // A UTF-16 code unit takes at most three bytes.
  const fits = key.length * 3 <= LONGEST_BYTES || new TextEncoder().encode(key).length <= LONGEST_BYTES;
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

/** @type {(limit: { policy: string, key: unknown }) => string} */
const limitName = ({ policy, key }) => `${policy} ${key}`;

/** @type {(one: { policy: string, key: unknown }, other: { policy: string, key: unknown }) => boolean} */
const isSameLimit = (one, other) => one.policy === other.policy && String(one.key) === String(other.key);

module.exports = { bounded, ifShort, isSameLimit, limitName, sha256 };
