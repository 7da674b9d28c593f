"use strict";
/** @import * as Api from "../types.d.ts" */

const OUTAGES = new Set(["unavailable", "overloaded", "deadline"]);

/** @implements {Api.QuorateError} */
class QuorateError extends Error {
  /**
   * @param {string} code
   * @param {string} message
   * @param {{ mayHaveCharged?: boolean, cause?: unknown }} [details]
   */
  constructor(code, message, { mayHaveCharged = false, cause } = {}) {
    super(message, cause === undefined ? {} : { cause });
    this.name = "QuorateError";
    this.code = code;
    this.mayHaveCharged = mayHaveCharged;
    this.isUnavailable = OUTAGES.has(code);
  }
}

module.exports = { QuorateError };
