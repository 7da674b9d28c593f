// Finds out which proxies to trust: from the option `trustedProxies`, or from the framework's own setting.
//
// Invariant: a setting that would believe a stranger's X-Forwarded-For is refused, and so is the lack of any setting.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Network } from "./ip.js" */

const { contains, parseAddress, parseNetwork } = require("./ip.js");

/** @typedef {{ networks: Network[], hasUnix: boolean }} Proxies */

const UNIX = "unix";
const LOOPBACK = /** @type {bigint} */ (parseAddress("127.0.0.1"));
const FORGED_ADDRESS = "192.0.2.1";
/** These are reserved for documentation, and so are nobody's proxies. */
const STRANGERS = ["203.0.113.251", "2001:db8:ffff:ffff::fb"];
/** The member by which Express tells its default from an explicit `false`. */
const EXPRESS_DEFAULT = "@@symbol:trust_proxy_default";
const FASTIFY_OPTIONS = "fastify.options";
const REMEDY = `list your proxies' networks, as in "10.0.0.0/8", in the option trustedProxies, Express's "trust proxy" or Fastify's trustProxy`;
const UNTOLD = `a limit by address must be told its proxies; ${REMEDY}; if there are none, pass trustedProxies: []`;
const FORGEABLE = `the framework trusts everyone or a number of hops, so callers could choose their address; ${REMEDY}; on a Unix socket, pass trustedProxies: ["unix"]`;

/**
 * The prototypes of requests whose framework has a safe setting. Each application has its own.
 * @type {WeakSet<object>}
 */
const verified = new WeakSet();

/**
 * @param {Api.TrustedProxies} option
 * @returns {Proxies}
 */
function parseProxies(option) {
  const items = typeof option === "string" ? option.split(",") : option;
  if (!Array.isArray(items)) throw new TypeError(`trustedProxies must list networks, as in ["10.0.0.0/8"], or be empty; it cannot be ${option}`);
  const names = items.map((item) => String(item).trim()).filter((name) => name !== "");
  const networks = names.filter((name) => name !== UNIX).map((name) => {
    const network = parseNetwork(name);
    if (!network) throw new TypeError(`trustedProxies has ${JSON.stringify(name)}, which is no address, network or "unix"`);
    // The largest private network is fc00::/7.
    if (network.hostBits > (name.includes(":") ? 121n : 25n) || (network.hostBits >= 32n && contains([network], LOOPBACK))) {
      throw new TypeError(`trustedProxies has ${name}, which lets every caller choose its address; list only your proxies' networks`);
    }
    return network;
  });
  return { networks, hasUnix: names.includes(UNIX) || contains(networks, LOOPBACK) };
}

/**
 * @param {any} request
 * @returns {boolean}
 */
function hasSetting(request) {
  // A mounted Express application inherits the settings of its parent.
  for (let settings = request.app?.settings; settings; settings = Object.getPrototypeOf(settings)) {
    if (settings[EXPRESS_DEFAULT] === false) return true;
  }
  // Fastify has `ips` only under `trustProxy`.
  return request.raw !== undefined && request.ips !== undefined;
}

/**
 * Fastify hides its setting, and either framework's can be a function, so this reads `ip` of a made-up request.
 * @param {object} request
 * @param {string} remoteAddress
 * @returns {boolean}
 */
function believes(request, remoteAddress) {
  const socket = { remoteAddress };
  const raw = { headers: { "x-forwarded-for": FORGED_ADDRESS }, socket, connection: socket };
  return Object.create(request, Object.getOwnPropertyDescriptors({ ...raw, raw })).ip === FORGED_ADDRESS;
}

/**
 * Newer versions of Fastify trust nobody under a number of hops, which no probe can tell from a list. All callers behind the proxy
 * would share its limit.
 * @param {any} request
 * @returns {boolean}
 */
function countsHops({ server }) {
  // A plugin's instance inherits the options.
  for (let instance = server; instance; instance = Object.getPrototypeOf(instance)) {
    const options = Object.getOwnPropertySymbols(instance).find(({ description }) => description === FASTIFY_OPTIONS);
    if (options) return typeof instance[options].trustProxy === "number";
  }
  return false;
}

/**
 * Throws unless the framework of `request` has been told its proxies, or that there are none.
 * @param {object} request
 * @returns {void}
 */
function verifyFramework(request) {
  if (!hasSetting(request)) throw new TypeError(UNTOLD);
  const application = Object.getPrototypeOf(request);
  if (verified.has(application)) return;
  if (countsHops(request) || STRANGERS.some((stranger) => believes(request, stranger))) throw new TypeError(FORGEABLE);
  verified.add(application);
}

module.exports = { parseProxies, verifyFramework };
