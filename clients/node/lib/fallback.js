// Decides a check in an outage: by the option `onUnavailable`, and by the policies that are known to fail open.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { QuorateError } from "./error.js" */
/** @import { KnownPolicies } from "./known-policies.js" */

const { fromGateway } = require("./error.js");

const OUTAGE_RETRY_AFTER_SECONDS = 1;

const ALLOW_ALL =
  'onUnavailable: "allow" would also open the policies that fail closed; remove it, and set on_unavailable = "fail_open" in each policy ' +
  'that may fail open, or choose by policy, as in onUnavailable: { "per-user": "allow" }';

/** @typedef {readonly { policy?: string }[]} Limits */

/**
 * @param {unknown} choice
 * @returns {Api.OnUnavailable}
 */
function outageChoice(choice) {
  if (choice === "throw" || choice === "allow" || choice === "deny") return choice;
  throw new TypeError(`onUnavailable must be "throw", "allow" or "deny", not ${JSON.stringify(choice)}`);
}

class Fallback {
  #policies;
  /** @type {Map<string, Api.OnUnavailable>} */
  #listed = new Map();
  /** @type {Api.OnUnavailable} */
  #otherwise = "throw";

  /**
   * @param {unknown} option The client's `onUnavailable`.
   * @param {KnownPolicies} policies
   */
  constructor(option, policies) {
    if (option === "allow") throw new TypeError(ALLOW_ALL);
    this.#policies = policies;
    if (Object.prototype.toString.call(option) !== "[object Object]") this.#otherwise = outageChoice(option);
    else for (const [policy, choice] of Object.entries(/** @type {object} */ (option))) this.#listed.set(policy, outageChoice(choice));
  }

  /**
   * Returns whether every outage allows a check of `limits`.
   * @param {Limits} limits
   * @returns {boolean}
   */
  alwaysAllows(limits) {
    return limits.every(({ policy = "" }) => this.#choiceFor(policy, true) === "allow");
  }

  /**
   * Returns the strictest choice of `limits` for the outage `cause`.
   * @param {Limits} limits
   * @param {QuorateError} cause
   * @returns {Api.OnUnavailable}
   */
  choose(limits, cause) {
    this.#policies.refresh();
    const choices = limits.map(({ policy = "" }) => this.#choiceFor(policy, fromGateway.has(cause)));
    if (choices.length === 0 || choices.includes("throw")) return "throw";
    return choices.includes("deny") ? "deny" : "allow";
  }

  /**
   * @param {string} policy
   * @param {boolean} isRefused Whether a gateway has answered 503.
   * @returns {Api.OnUnavailable}
   */
  #choiceFor(policy, isRefused) {
    const listed = this.#listed.get(policy);
    if (this.#policies.failsOpen(policy) && (listed ?? "allow") === "allow") return "allow";
    if (listed === undefined) return this.#otherwise;
    return isRefused ? "throw" : listed;
  }
}

/**
 * Returns the decision that replaces the outage `cause`, or throws that.
 * @param {Api.OnUnavailable} choice
 * @param {QuorateError} cause
 * @returns {Api.Decision}
 */
function fallBack(choice, cause) {
  if (choice === "throw") throw cause;
  /** @type {Api.Decision} */
  const result = { allowed: choice === "allow", degraded: true, decidedBy: "on_unavailable", limits: [], headers: {}, cause };
  if (result.allowed) return result;
  const seconds = OUTAGE_RETRY_AFTER_SECONDS;
  return { ...result, retryAfterMs: seconds * 1000, headers: { "retry-after": String(seconds) } };
}

module.exports = { Fallback, fallBack, outageChoice };
