// Warns if a framework trusts too few proxies, or all of them. It never changes a key.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { PROCESS, warn } = require("./warn.js");

/** Private, shared (100.64.0.0/10), loopback and link-local addresses, as a socket reports them. */
const INTERNAL = /^(?:(?:::ffff:)?(?:10|127|192\.168|169\.254|172\.(?:1[6-9]|2\d|3[01])|100\.(?:6[4-9]|[7-9]\d|1[01]\d|12[0-7]))\.|::1$|f[cd][\da-f]{2}:|fe[89ab][\da-f]:)/i;
const FORGED_ADDRESS = "192.0.2.1";
/** An address that is reserved for documentation, and so is nobody's proxy. */
const STRANGE_PROXY = "203.0.113.251";
/** More than any real chain of proxies has, so that trusting a number of hops does not count as trusting all. */
const STRANGE_HOPS = 32;
const SETTING = `Express's "trust proxy" or Fastify's trustProxy`;

/**
 * The result of `trustsEveryone` by the prototype of requests, of which each application has its own.
 * @type {WeakMap<object, boolean>}
 */
const verdicts = new WeakMap();

/**
 * Returns whether the framework would believe any caller. Fastify hides its setting, so this reads `ip` of a made-up request.
 * @param {object} request
 * @returns {boolean}
 */
function trustsEveryone(request) {
  const headers = { "x-forwarded-for": [FORGED_ADDRESS, ...Array(STRANGE_HOPS).fill(STRANGE_PROXY)].join() };
  const socket = { remoteAddress: STRANGE_PROXY };
  const raw = { headers, socket, connection: socket };
  try {
    return Object.create(request, Object.getOwnPropertyDescriptors({ ...raw, raw })).ip === FORGED_ADDRESS;
  } catch {
    return false;
  }
}

/**
 * @param {Api.AddressedRequest & { headers?: Record<string, unknown> }} request
 * @param {string | undefined} ip The address that the framework has chosen.
 * @returns {void}
 */
function warnOfProxies(request, ip) {
  const forwarded = request.headers?.["x-forwarded-for"];
  if (typeof forwarded !== "string" || !ip) return;
  if (INTERNAL.test(ip)) {
    const entries = forwarded.split(",").map((entry) => entry.trim());
    const isPeer = ip === request.socket?.remoteAddress;
    // A listed proxy can have a caller on its own machine.
    const forwards = isPeer ? !["", ip].includes(entries.at(-1) ?? "") : entries.indexOf(ip) > 0;
    if (forwards) {
      warn(PROCESS, "unlisted proxy", `${ip} sends X-Forwarded-For but is not a trusted proxy, so its callers share one limit; list it in ${SETTING}`);
    }
  }
  if (ip === request.socket?.remoteAddress) return;
  const application = Object.getPrototypeOf(request) ?? PROCESS;
  if (!verdicts.has(application)) verdicts.set(application, trustsEveryone(request));
  if (!verdicts.get(application)) return;
  const advice = `set ${SETTING} to the networks of your proxies, and not to true`;
  warn(PROCESS, "forged peer", `the framework has replaced the peer by an address that any caller can forge in X-Forwarded-For; ${advice}`);
}

module.exports = { warnOfProxies };
