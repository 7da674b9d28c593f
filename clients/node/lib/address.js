// Turns a caller's IP address into a key. `tests/vectors/addresses.json` has the spellings, which all clients read alike.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { warnOfProxies } = require("./proxies.js");
const { PROCESS, warn } = require("./warn.js");

/** An IPv4 address as a socket reports it, which needs no parser. */
const DOTTED = /^(?:::ffff:)?((?:(?:25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)(?:\.(?!$)|$)){4})$/;
/** The characters of an IPv6 address, and its optional zone. */
const IPV6 = /^([\da-f:.]+)(?:%[!-~]+)?$/i;
/** A port is a number, or obfuscated as in RFC 7239. */
const WITH_PORT = /^(.+):(?:(\d{1,5})|_[\w.-]+)$/;
const MAX_PORT = 65_535;
/** IPv4-mapped and NAT64 addresses end in an IPv4 address. Their /64 would put all such callers on one key. */
const IPV4_PREFIXES = ["0:0:0:0:0:ffff", "64:ff9b:0:0:0:0"];
const UNREADABLE =
  "a trusted proxy forwarded something other than an IP address, so such requests share the proxy's limit; " +
  "make it write the client's address to X-Forwarded-For";

/**
 * @param {string} ipv6
 * @returns {string}
 */
function canonical(ipv6) {
  return new URL(`http://[${ipv6}]`).hostname.slice(1, -1);
}

/**
 * Returns the key of an address without a port. One IPv6 user usually controls a whole /64.
 * @param {string} host
 * @returns {string | undefined}
 */
function hostKey(host) {
  const dotted = host.match(DOTTED);
  if (dotted) return dotted[1];
  const ipv6 = host.replace(/^\[(.*)\]$/, "$1").match(IPV6)?.[1];
  if (!ipv6 || !URL.canParse(`http://[${ipv6}]`)) return undefined;
  const [head, tail = []] = canonical(ipv6).split("::").map((half) => half.match(/\w+/g) ?? []);
  const groups = [...head, ...Array(8 - head.length - tail.length).fill("0"), ...tail];
  if (IPV4_PREFIXES.includes(groups.slice(0, 6).join(":"))) {
    return groups.slice(6).flatMap((group) => [parseInt(group, 16) >> 8, parseInt(group, 16) & 255]).join(".");
  }
  return `${canonical(`${groups.slice(0, 4).join(":")}::`)}/64`;
}

/**
 * Returns the key of an address with optional quotes, brackets, zone and port.
 * @param {string | null | undefined} text
 * @returns {string | undefined}
 */
function textKey(text) {
  if (!text) return undefined;
  const address = text.trim().replace(/^"(.*)"$/, "$1").trim();
  // The last group of an IPv6 address cannot be told from a port, so the whole text is tried first.
  const whole = hostKey(address);
  if (whole) return whole;
  const [, host, port = 0] = address.match(WITH_PORT) ?? [];
  return host && Number(port) <= MAX_PORT ? hostKey(host) : undefined;
}

/**
 * Returns the key of the proxy that forwarded `request.ip`, if one did.
 * @param {Api.AddressedRequest} request
 * @returns {string | undefined}
 */
function proxyKey({ ip, ips = [], socket }) {
  if (!ip || !ips.includes(ip)) return undefined;
  // Express lists the caller first, and Fastify lists it last.
  const hops = ips[0] === ip ? ips : ips.toReversed();
  const key = textKey(hops[1]) ?? textKey(socket?.remoteAddress);
  if (key) warn(PROCESS, "unreadable address", UNREADABLE);
  return key;
}

/**
 * @param {Api.AddressedRequest | string | null | undefined} source
 * @returns {string | undefined}
 */
function addressKey(source) {
  if (typeof source !== "object" || source === null) return textKey(source);
  const { ip } = source;
  warnOfProxies(source, ip);
  // The application itself may have replaced the address, as with a pseudonym.
  return textKey(ip) ?? proxyKey(source) ?? ip;
}

module.exports = { addressKey };
