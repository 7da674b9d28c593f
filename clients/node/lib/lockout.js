// The steps of a sign-in lockout around one password check.
//
// Invariant: an attempt is charged before its password is verified, and only a right password is refunded.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { bounded } = require("./keys.js");
const { warnOfCharge } = require("./lost-refund.js");
const { only } = require("./options.js");
const { errorText, warn } = require("./warn.js");

const DEFAULT_BLOCK_MS = 3_600_000;

/** @type {typeof Api.withLockout} */
async function withLockout(options, verify) {
  const { client, account, address, policies = {}, blockMs = DEFAULT_BLOCK_MS } = only(options, ["client", "account", "address", "policies", "blockMs"]);
  const {
    account: accountPolicy = "sign-in-account",
    address: addressPolicy = "sign-in-address",
    failures: failuresPolicy = "sign-in-failures",
  } = only(policies, ["account", "address", "failures"]);
  if (!client || !("account" in options) || typeof verify !== "function") {
    throw new TypeError("withLockout needs the options client and account, and a function that verifies the password");
  }
  if (!(Number.isFinite(blockMs) && blockMs > 0)) throw new RangeError(`blockMs must be a number above 0, not ${blockMs}`);
  // A caller's JSON can have anything in place of a name.
  const name = typeof account === "string" || Number.isFinite(account) ? String(account).trim().toLowerCase() : "";
  if (name === "") return { status: 401, headers: {} };

  const key = await bounded(name);
  const limits = [{ policy: accountPolicy, key }];
  if (address) limits.push({ policy: addressPolicy, key: await bounded(address) });
  const attempt = await client.checkAll(limits, { refundable: true, refundIfLate: true });
  if (!attempt.allowed) return { status: 429, headers: attempt.headers };

  const user = await verify();
  try {
    if (!user) {
      const failures = await client.check(failuresPolicy, key);
      if (failures.remaining === 0 && !failures.limits?.some((one) => one.shadow)) await client.block(accountPolicy, key, blockMs);
    } else if (!attempt.degraded) {
      await client.refund(attempt);
    }
  } catch (error) {
    // Without its policy or the right to block, no account would ever be locked.
    if (!user && !(/** @type {Api.QuorateError} */ (error)?.isUnavailable)) throw error;
    if (user) warnOfCharge(client, "lockout", [], `the refund of a right password failed: ${errorText(error)}`);
    else warn(client, "lockout", `a wrong password may not count toward the lockout: ${errorText(error)}`);
  }
  return user ? { status: 200, headers: {}, user } : { status: 401, headers: {} };
}

module.exports = { withLockout };
