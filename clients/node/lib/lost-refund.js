// The warning for a request that should have been given back, and may not be.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { errorText, warn } = require("./warn.js");

/**
 * @param {object} owner
 * @param {"refund" | "give-up" | "refundOn" | "decrement" | "lockout"} step Each is logged on its own, so that none hides another.
 * @param {readonly Partial<Api.Limit>[]} limits Empty if only a handle stands for them, or their keys must not be logged.
 * @param {string} cause
 * @returns {void}
 */
function warnOfCharge(owner, step, limits, cause) {
  const amounts = limits.map(({ policy, key, cost = 1 }) => ` ${cost} under the policy ${JSON.stringify(policy)} for the key ${JSON.stringify(`${key}`)}`);
  warn(owner, `charged ${step}`, `a request may stay charged${amounts.join(" and")}, as ${cause}`);
}

/**
 * @param {object} owner
 * @param {readonly Partial<Api.Limit>[]} limits
 * @param {unknown} error
 * @returns {void}
 */
function warnOfLostRefund(owner, limits, error) {
  warnOfCharge(owner, "refund", limits, `its refund failed: ${errorText(error)}`);
}

module.exports = { warnOfCharge, warnOfLostRefund };
