// Compares the costs and floors of a call with the numbers in a decision.
"use strict";
/** @import * as Api from "../../types.d.ts" */

/** @type {Record<string, number>} */
const MULTIPLIERS = { "": 1, k: 1e3, thousand: 1e3, million: 1e6, billion: 1e9, trillion: 1e12 };

/**
 * @param {{ policy: string, key: Api.Key }} one
 * @returns {string}
 */
function limitName({ policy, key }) {
  return JSON.stringify([policy, String(key)]);
}

/**
 * Returns the units of a floor. Only the gateway validates its text, so an unknown form is infinite here: nothing seems free.
 * @param {Api.Limit["leave"]} leave
 * @param {number} limit
 * @returns {number}
 */
function floorUnits(leave, limit) {
  const text = String(leave ?? 0).toLowerCase().replace(/[\s_,]/g, "");
  const [, digits, suffix] = text.match(/^(.*\d)(\D*)$/) ?? [];
  const units = suffix === "%" ? (Number(digits) * limit) / 100 : Number(digits) * MULTIPLIERS[suffix];
  return Number.isNaN(units) ? Infinity : Math.ceil(units);
}

/**
 * Returns the units that `decision` leaves above each floor.
 * @param {readonly Api.Limit[]} limits
 * @param {Api.Decision} decision
 * @returns {Map<string, number>}
 */
function freeUnits(limits, decision) {
  const free = new Map();
  for (const one of limits) {
    const name = limitName(one);
    const { limit = 0, remaining } = decision.limits.find((other) => limitName(other) === name && !other.shadow) ?? {};
    free.set(name, remaining === undefined ? Infinity : remaining - floorUnits(one.leave, limit));
  }
  return free;
}

/**
 * Subtracts the costs of `limits` from `free`.
 * @param {Map<string, number>} free
 * @param {readonly Api.Limit[]} limits
 * @returns {boolean} Whether all of them fit.
 */
function spend(free, limits) {
  for (const one of limits) free.set(limitName(one), Number(free.get(limitName(one))) - (one.cost ?? 1));
  return Math.min(...free.values()) >= 0;
}

/**
 * Returns the units and the time that the call lacks under each limit that denies it.
 * @param {readonly Api.Limit[]} limits
 * @param {Api.Decision} denial
 * @returns {{ name: string, units: number, ms: number }[]}
 */
function shortfalls(limits, denial) {
  const free = freeUnits(limits, denial);
  spend(free, limits);
  const denying = denial.limits.filter((one) => !one.allowed && !one.shadow);
  return denying.map(({ retryAfterMs = Infinity, resetAfterMs = 0, ...one }) => {
    const units = -Number(free.get(limitName(one)));
    // A leaky bucket denies a cost that fits if its slot is too late. That slot is due when the queue has drained.
    return { name: limitName(one), units, ms: units > 0 ? retryAfterMs : Math.max(retryAfterMs, resetAfterMs) };
  });
}

module.exports = { floorUnits, freeUnits, limitName, shortfalls, spend };
