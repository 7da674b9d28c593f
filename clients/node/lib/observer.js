// Sees the result of each call that asks for a decision. It warns if a limit was not applied, and calls `onDecision`.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { QuorateError, fromGateway } = require("./error.js");
const { errorText, warn } = require("./warn.js");

const CHECK_URL = "check that the client's url names the HTTP API of a running gateway or node";
const CHECK_CLUSTER = "run `quorate cluster health`";
/** The advice for each error that is the fault of the set-up, and not of one call. */
const ADVICE = new Map([
  ["unknown_policy", "correct the policy's name, or apply the policy"],
  ["unauthenticated", "give the client a valid token"],
  ["forbidden", "check the token's role and policy patterns, and the gateway's certificate"],
  ["protocol", CHECK_URL],
  ["not_found", CHECK_URL],
  ["full", CHECK_CLUSTER],
  ["queue_full", "start fewer calls at once"],
]);

/** @type {(limits: readonly { policy: string }[]) => string} */
const named = (limits) => limits.map((one) => JSON.stringify(one.policy)).join(", ");

class Observer {
  #onDecision;

  /** @param {Api.ClientOptions} options */
  constructor({ onDecision }) {
    if (onDecision !== undefined && typeof onDecision !== "function") throw new TypeError("onDecision must be a function");
    this.#onDecision = onDecision;
  }

  /**
   * @param {Api.DecisionEvent["call"]} call
   * @param {readonly { policy: string }[]} limits
   * @param {Promise<Api.Decision>} result
   * @returns {Promise<Api.Decision>} The same result.
   */
  watch(call, limits, result) {
    return result.then(
      (decision) => {
        if (decision.degraded) this.#warnOfFallback(limits, decision);
        if (this.#onDecision) void this.#report({ call, policies: limits.map((one) => one.policy), decision });
        return decision;
      },
      (error) => {
        if (!(error instanceof QuorateError)) throw error;
        this.#warnOfError(limits, error);
        if (this.#onDecision) void this.#report({ call, policies: limits.map((one) => one.policy), error });
        throw error;
      },
    );
  }

  /**
   * @param {readonly { policy: string }[]} limits
   * @param {Api.Decision} decision
   */
  #warnOfFallback(limits, { allowed, decidedBy, cause }) {
    if (cause) {
      this.#warnOfOutage(`the fallback onUnavailable has ${allowed ? "allowed" : "denied"} a call for ${named(limits)}`, cause);
    } else if (decidedBy === "local" || decidedBy === "fail_open") {
      this.#warnOfOutage(`the gateway has decided ${named(limits)} by the fallback ${decidedBy}, without the cluster`);
    }
  }

  /**
   * @param {readonly { policy: string }[]} limits
   * @param {QuorateError} error
   */
  #warnOfError(limits, error) {
    const advice = ADVICE.get(error.code);
    if (advice) warn(this, error.code, `cannot check ${named(limits)} (${error.code}); ${advice}: ${error.message}`);
    else if (error.isUnavailable) this.#warnOfOutage(`a call for ${named(limits)} got no decision, and no fallback applies`, error);
  }

  /**
   * @param {string} effect
   * @param {Api.QuorateError} [cause] Absent if a gateway has answered in place of the cluster.
   */
  #warnOfOutage(effect, cause) {
    const advice = !cause || fromGateway.has(cause) ? CHECK_CLUSTER : CHECK_URL;
    warn(this, "fallback", `${effect}; ${advice}${cause ? `: ${cause.message}` : ""}`);
  }

  /**
   * @param {Api.DecisionEvent} event
   * @returns {Promise<void>} It never rejects.
   */
  async #report(event) {
    try {
      await this.#onDecision?.call(undefined, event);
    } catch (error) {
      warn(this, "hook", `onDecision has failed, which does not affect the call; correct that function: ${errorText(error)}`);
    }
  }
}

module.exports = { Observer };
