// Finds the address of a request's caller, and turns it into a key.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Proxies } from "./proxies.js" */

const { headerOf } = require("./headers.js");
const { requestOf } = require("./hono-request.js");
const { contains, dottedKey, isPrivate, keyOf, parseAddress } = require("./ip.js");
const { parseProxies, verifyFramework } = require("./proxies.js");
const { visitOf } = require("./visits.js");
const { PROCESS, warn } = require("./warn.js");

const UNLISTED = `sends X-Forwarded-For but is not a trusted proxy; list it in trustedProxies, Express's "trust proxy" or Fastify's trustProxy`;
const UNREADABLE = "has forwarded something other than an IP address; make it write the client's address to X-Forwarded-For";
const ON_UNIX = 'a request on a Unix socket has no address; pass trustedProxies: ["unix"]';
const NO_PEER = "the request has no peer, and trustedProxies is empty; set request.ip to the peer's address, or list your proxies";

/** @type {(request: unknown) => string[]} */
const forwardedFor = (request) => headerOf(request, "x-forwarded-for")?.split(",").map((entry) => entry.trim()).filter(Boolean) ?? [];

/** @type {(proxy: string, cause: string) => void} */
const warnOfSharedLimit = (proxy, cause) => warn(PROCESS, cause, `callers behind ${proxy} share one limit, as it ${cause}`);

/**
 * @param {bigint} caller
 * @param {string | undefined} forwarded The entry of X-Forwarded-For that `caller` has written.
 * @returns {string}
 */
function callerKey(caller, forwarded) {
  const key = keyOf(caller);
  // A proxy can have a caller on its own machine.
  if (forwarded !== undefined && isPrivate(caller) && parseAddress(forwarded) !== caller) {
    warnOfSharedLimit(key, UNLISTED);
  }
  return key;
}

/**
 * @param {bigint | undefined} proxy It has forwarded something that is no address.
 * @returns {string | undefined}
 */
function proxyKey(proxy) {
  const key = proxy === undefined ? undefined : keyOf(proxy);
  warnOfSharedLimit(key ?? "a proxy", UNREADABLE);
  return key;
}

/**
 * Reads X-Forwarded-For from the right, up to the first address that is not among `proxies`.
 * @param {Api.AddressedRequest} request
 * @param {Proxies} proxies
 * @returns {string | undefined}
 */
function keyBehind(request, { networks, hasUnix }) {
  const { socket } = request;
  let caller = parseAddress(socket ? socket.remoteAddress : request.ip);
  if (caller === undefined) {
    // A caller that has hung up has no address either, and need not be a proxy.
    if (socket?.destroyed) return undefined;
    if (socket && !hasUnix) throw new TypeError(ON_UNIX);
    if (!hasUnix && networks.length === 0) throw new TypeError(NO_PEER);
  }
  const entries = forwardedFor(request);
  while (entries.length > 0 && (caller === undefined || contains(networks, caller))) {
    const next = parseAddress(entries.pop());
    if (next === undefined) return proxyKey(caller);
    caller = next;
  }
  return caller === undefined ? undefined : callerKey(caller, entries.at(-1));
}

/**
 * Returns the key of the address that the framework has chosen.
 * @param {Api.AddressedRequest} request
 * @returns {string | undefined}
 */
function frameworkKey(request) {
  verifyFramework(request);
  const { ip, socket } = request;
  if (!ip && socket?.destroyed === false) throw new TypeError(ON_UNIX);
  // Only an entry before the caller's own could show a proxy that is not trusted.
  const plain = ip && (headerOf(request, "x-forwarded-for") ?? ip) === ip ? dottedKey(ip) : undefined;
  if (plain) return plain;
  const entries = forwardedFor(request);
  const position = ip === socket?.remoteAddress ? entries.length : entries.lastIndexOf(ip ?? "");
  const caller = parseAddress(ip);
  if (caller !== undefined) return callerKey(caller, entries[position - 1]);
  // The application itself may have replaced the address, as with a pseudonym.
  if (!ip || position === -1) return ip;
  return proxyKey(parseAddress(entries[position + 1] ?? socket?.remoteAddress));
}

/**
 * @param {Api.AddressedRequest | Api.HonoContext | string | null | undefined} source
 * @param {Api.TrustedProxies} [trustedProxies]
 * @returns {string | undefined}
 */
function addressKey(source, trustedProxies) {
  if (typeof source !== "object" || source === null) {
    const address = parseAddress(source);
    return address === undefined ? undefined : keyOf(address);
  }
  const request = requestOf(source);
  const proxies = trustedProxies === undefined ? visitOf(request).proxies : parseProxies(trustedProxies);
  return proxies ? keyBehind(request, proxies) : frameworkKey(request);
}

module.exports = { addressKey };
