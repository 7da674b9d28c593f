// Keys that come from requests, whose content a caller chooses.
"use strict";

const LONGEST_BYTES = 1024;
/** An IPv4 address as a socket reports it, which needs no parser. */
const DOTTED = /^(?:::ffff:)?((?:(?:25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)(?:\.(?!$)|$)){4})$/;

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

/**
 * Returns the key of an IP address, as the other clients write it. One IPv6 user usually controls a whole /64.
 * @param {string | undefined} address
 * @returns {string | undefined}
 */
function addressKey(address) {
  const dotted = address?.match(DOTTED);
  if (dotted) return dotted[1];
  const literal = `http://[${address?.split("%")[0]}]`;
  if (!URL.canParse(literal)) return address?.replace(/^([\d.]+):\d+$/, "$1");
  const [head, tail = []] = new URL(literal).hostname.slice(1, -1).split("::").map((half) => half.match(/\w+/g) ?? []);
  const groups = [...head, ...Array(8 - head.length - tail.length).fill("0"), ...tail];
  if (groups.slice(0, 6).join(":") === "0:0:0:0:0:ffff") {
    return groups.slice(6).flatMap((group) => [parseInt(group, 16) >> 8, parseInt(group, 16) & 255]).join(".");
  }
  return `${new URL(`http://[${groups.slice(0, 4).join(":")}::]`).hostname.slice(1, -1)}/64`;
}

module.exports = { addressKey, bounded, ifShort, sha256 };
