// The random number by which the cluster knows which calls hold the grant of an application's request ID.
//
// A call keeps its number across resends and successors. The cluster refunds a grant when its last holder gives up. A proxy
// may drop these headers, so an answer repeats the number if it has taken effect.
"use strict";
/** @import { Answer } from "./transport.js" */

/**
 * A stored answer from which a call moves on: a grant that was refunded in full, a denial whose wait has passed, or any denial.
 * Every call with a number moves on from a grant that all its holders have given up.
 * @typedef {"refunded" | "lapsed" | "denied"} Superseded
 */

/** From this ID of a chain on, a caller gets its stored denial, so that obeying `Retry-After` never ends in an error. */
const FIRST_ID_THAT_KEEPS_DENIALS = 64;

class AttemptNumber {
  #superseded;

  /** @param {Superseded[]} superseded */
  constructor(superseded) {
    const bytes = new Uint8Array(8);
    while (bytes.every((byte) => byte === 0)) crypto.getRandomValues(bytes);
    this.text = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
    this.#superseded = superseded;
  }

  /**
   * @param {number} position That of the request ID in its chain, from 1 on.
   * @returns {Record<string, string>}
   */
  headers(position) {
    const cases = this.#superseded.filter((one) => one !== "lapsed" || position < FIRST_ID_THAT_KEEPS_DENIALS);
    return { "quorate-attempt": this.text, ...(cases.length > 0 && { "quorate-supersede": cases.join(", ") }) };
  }
}

/**
 * Returns whether the number of the call that got `answer` has taken effect.
 * @param {Answer} answer
 * @returns {boolean | undefined} Undefined if a fallback's answer leaves that open.
 */
function tookEffect({ headers, body }) {
  if (headers["quorate-attempt"] !== undefined) return true;
  return body.degraded === true ? undefined : false;
}

module.exports = { AttemptNumber, tookEffect };
