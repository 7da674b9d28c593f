// Reads IP addresses and networks. `tests/vectors/addresses.json` has the spellings, which all clients read alike.
//
// An address is a number of 128 bits, and an IPv4 address is mapped to ::ffff:0:0/96.
"use strict";

/** An IPv4 address as a socket reports it, which needs no parser. */
const DOTTED = /^(?:::ffff:)?((?:(?:25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)(?:\.(?!$)|$)){4})$/;
/** The characters of an IPv6 address, and its optional zone. */
const IPV6 = /^([\da-f:.]+)(?:%[!-~]+)?$/i;
/** A port is a number, or obfuscated as in RFC 7239. */
const WITH_PORT = /^(.+):(?:(\d{1,5})|_[\w.-]+)$/;
const MAX_PORT = 65_535;
const MAPPED = 0xffffn;
const NAT64 = 0x64ff9bn << 64n;

/** @typedef {{ prefix: bigint, hostBits: bigint }} Network */

/** @type {(ipv6: string) => string} */
const canonical = (ipv6) => new URL(`http://[${ipv6}]`).hostname.slice(1, -1);

/**
 * @param {string} host An address without a port.
 * @returns {bigint | undefined}
 */
function parseHost(host) {
  const dotted = host.match(DOTTED);
  if (dotted) return (MAPPED << 32n) | BigInt(dotted[1].split(".").reduce((sum, byte) => sum * 256 + Number(byte), 0));
  const ipv6 = host.replace(/^\[(.*)\]$/, "$1").match(IPV6)?.[1];
  if (!ipv6 || !URL.canParse(`http://[${ipv6}]`)) return undefined;
  const [head, tail = []] = canonical(ipv6).split("::").map((half) => half.match(/\w+/g) ?? []);
  const groups = [...head, ...Array(8 - head.length - tail.length).fill("0"), ...tail];
  return BigInt(`0x${groups.map((group) => group.padStart(4, "0")).join("")}`);
}

/**
 * Reads an address with optional quotes, brackets, zone and port.
 * @param {string | null | undefined} text
 * @returns {bigint | undefined}
 */
function parseAddress(text) {
  if (!text) return undefined;
  const address = text.trim().replace(/^"(.*)"$/, "$1").trim();
  // The last group of an IPv6 address cannot be told from a port, so the whole text is tried first.
  const whole = parseHost(address);
  if (whole !== undefined) return whole;
  const [, host, port = 0] = address.match(WITH_PORT) ?? [];
  return host && Number(port) <= MAX_PORT ? parseHost(host) : undefined;
}

/**
 * Reads a network such as `10.0.0.0/8`, or a single address.
 * @param {string} text
 * @returns {Network | undefined}
 */
function parseNetwork(text) {
  const [, host = "", length] = text.match(/^([^/]+)(?:\/(\d{1,3}))?$/) ?? [];
  const address = parseHost(host);
  const bits = host.includes(":") ? 128 : 32;
  const hostBits = BigInt(bits - Number(length ?? bits));
  return address === undefined || hostBits < 0n ? undefined : { prefix: address >> hostBits, hostBits };
}

/** @type {(networks: readonly Network[], address: bigint) => boolean} */
const contains = (networks, address) => networks.some(({ prefix, hostBits }) => address >> hostBits === prefix);

/** `tests/vectors/private-addresses.json` defines these for all clients. */
const PRIVATE = /** @type {Network[]} */ (
  ["10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16", "::1", "fc00::/7", "fe80::/10"].map(parseNetwork)
);

/** @type {(address: bigint) => boolean} */
const isPrivate = (address) => contains(PRIVATE, address);

/**
 * Returns the key of an address. One IPv6 user usually controls a whole /64.
 * @param {bigint} address
 * @returns {string}
 */
function keyOf(address) {
  // These end in an IPv4 address. Their /64 would put all such callers on one key.
  if (address >> 32n === MAPPED || address >> 32n === NAT64) {
    const ipv4 = Number(BigInt.asUintN(32, address));
    return `${ipv4 >>> 24}.${(ipv4 >>> 16) & 255}.${(ipv4 >>> 8) & 255}.${ipv4 & 255}`;
  }
  const groups = [112n, 96n, 80n, 64n].map((shift) => BigInt.asUintN(16, address >> shift).toString(16));
  return `${canonical(`${groups.join(":")}::`)}/64`;
}

/**
 * Returns the key of an IPv4 address in the usual spelling, which needs no arithmetic.
 * @param {string} text
 * @returns {string | undefined}
 */
function dottedKey(text) {
  return DOTTED.exec(text)?.[1];
}

module.exports = { contains, dottedKey, isPrivate, keyOf, parseAddress, parseNetwork };
