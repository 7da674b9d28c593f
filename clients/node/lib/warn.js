// The package's only logger. It warns at once, and then at most once a minute for each kind.
"use strict";

const WARNING_INTERVAL_MS = 60_000;
const MAX_MESSAGE_LENGTH = 1000;
/** The owner of the warnings that belong to no client. */
const PROCESS = {};

/**
 * The time of the last warning of each kind, by owner.
 * @type {WeakMap<object, Map<string, number>>}
 */
const warnedAt = new WeakMap();

/**
 * @param {object} owner Usually a client, so that the faults of one do not hide those of another.
 * @param {string} kind One of a fixed set of names, never a caller's text.
 * @param {string} message
 * @returns {void}
 */
function warn(owner, kind, message) {
  const times = warnedAt.get(owner) ?? new Map();
  const now = performance.now();
  if (now - (times.get(kind) ?? -Infinity) < WARNING_INTERVAL_MS) return;
  warnedAt.set(owner, times.set(kind, now));
  // A message can quote a caller, who must not be able to add lines to the log.
  const line = message.slice(0, MAX_MESSAGE_LENGTH).replace(/[\p{Cc}\p{Zl}\p{Zp}]/gu, " ");
  console.warn(`quorate: ${line}`);
}

/**
 * Returns the text of anything that an application's function may throw.
 * @param {unknown} error
 * @returns {string}
 */
function errorText(error) {
  try {
    return String(error);
  } catch {
    return "an error without text";
  }
}

module.exports = { PROCESS, errorText, warn };
