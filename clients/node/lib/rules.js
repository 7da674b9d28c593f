// Turns the options of a limiter into the limits of each request.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { addressKey } = require("./address.js");
const { bounded, ifShort } = require("./keys.js");
const { LateKeys } = require("./late-keys.js");
const { only } = require("./options.js");
const { parseProxies } = require("./proxies.js");
const { refusal } = require("./refusals.js");
const { visitOf } = require("./visits.js");

const RULE = ["policy", "key", "cost", "skip"];

/**
 * Returns the limits of the middleware. Its own `key` and `cost` are their defaults.
 * @template Request
 * @param {string} factory
 * @param {Api.RequestLimiterOptions<Request>} settings
 * @returns {Api.MiddlewareLimit<Request>[]}
 */
function rulesOf(factory, { client, policy, limits, key, cost = 1, skip }) {
  if (policy && limits) throw new TypeError(`${factory} takes either policy or limits`);
  const rules = policy ? [{ policy }] : limits;
  if (!client || !Array.isArray(rules) || rules.length === 0 || !rules.every((rule) => only(rule, RULE).policy)) {
    throw new TypeError(`${factory} needs the options client and policy, or limits that each have a policy`);
  }
  if ([{ skip }, ...rules].some((one) => one.skip !== undefined && typeof one.skip !== "function")) {
    throw new TypeError("skip must be a function of the request");
  }
  return rules.map((rule) => ({ policy: rule.policy, key: rule.key ?? key, cost: rule.cost ?? cost, skip: rule.skip }));
}

/**
 * Returns a function that finds the limits of a request, or refuses it for a missing key.
 * @template Request
 * @param {string} factory The public function to name in errors.
 * @param {Api.RequestLimiterOptions<Request>} settings
 * @returns {(request: Request, response?: Api.HeaderSource) => Promise<Api.Limit[] | Api.Rejected>}
 */
function selector(factory, settings) {
  const { skip, trustedProxies } = settings;
  const rules = rulesOf(factory, settings);
  const proxies = trustedProxies === undefined ? undefined : parseProxies(trustedProxies);
  const lateKeys = new LateKeys(settings);

  return async (request, response) => {
    // `addressKey` finds them there, also in the application's functions and in later limiters.
    if (proxies) visitOf(request).proxies = proxies;
    if (skip && (await skip(request))) {
      lateKeys.watch(request, response, rules, !settings.limits);
      return [];
    }
    const limits = [];
    /** @type {typeof rules | undefined} */
    let leftOut;
    for (const rule of rules) {
      const { policy, key, cost, skip: skipLimit } = rule;
      let name;
      if (!(skipLimit && (await skipLimit(request)))) name = typeof policy === "function" ? await policy(request) : policy;
      if (name === undefined) {
        if (key) (leftOut ??= []).push(rule);
        continue;
      }
      const caller = (key === undefined ? addressKey(/** @type {Api.AddressedRequest} */ (request)) : await key(request)) ?? "";
      if (caller === "") return refusal("noKey", [{ policy: name }]);
      if (key) lateKeys.recordKey(rule);
      const units = typeof cost === "function" ? await cost(request) : cost;
      limits.push({ policy: name, key: typeof caller === "string" ? (ifShort(caller) ?? (await bounded(caller))) : caller, cost: units });
    }
    if (leftOut) lateKeys.watch(request, response, leftOut, true);
    return limits;
  };
}

module.exports = { RULE, selector };
