// Finds a better URL than the one in use: that of the node that leads, or any that reaches the cluster if this one does not.
//
// A node names the leader in a header, but not its URL. So the client peeks at the other URLs in the background.
"use strict";
/** @import { Answer } from "./http/answers.js" */

const LEADER_HEADER = "quorate-leader";
/** The time after which the client looks again for a leader that it has not found, or has had to leave. */
const LEADER_INTERVAL_MS = 10_000;
/** The same while a fallback decides, which may let requests pass that the rest of the cluster would deny. */
const DEGRADED_INTERVAL_MS = 250;
const ANY = "any";

/**
 * @param {Answer} answer
 * @returns {string | undefined} What to look for after it: `ANY`, the leader's ID, or nothing.
 */
function soughtAfter({ body, headers }) {
  if (body.degraded === true) return ANY;
  const leader = headers[LEADER_HEADER];
  return leader === "self" ? undefined : leader;
}

class UrlSearch {
  #count;
  #move;
  /** @type {string | undefined} */
  #sought;
  #nextAt = -Infinity;

  /**
   * @param {number} count The number of URLs.
   * @param {(index: number) => void} move Sends further calls to that URL.
   */
  constructor(count, move) {
    this.#count = count;
    this.#move = move;
  }

  /**
   * Returns whether to `start` a search after a check's answer.
   * @param {Answer} answer
   * @returns {boolean}
   */
  isDue(answer) {
    const sought = soughtAfter(answer);
    if (sought === undefined || (sought === this.#sought && performance.now() < this.#nextAt)) return false;
    this.#sought = sought;
    this.#nextAt = performance.now() + (sought === ANY ? DEGRADED_INTERVAL_MS : LEADER_INTERVAL_MS);
    return true;
  }

  /**
   * @param {number} current
   * @param {(index: number) => Promise<Answer | undefined>} peek It never rejects.
   * @returns {void}
   */
  start(current, peek) {
    let takesAny = this.#sought === ANY;
    for (let index = 0; index < this.#count; index++) {
      if (index === current) continue;
      void peek(index).then((answer) => {
        if (answer?.body.degraded !== false || !(takesAny || answer.headers[LEADER_HEADER] === "self")) return;
        takesAny = false;
        this.#move(index);
      });
    }
  }
}

module.exports = { LEADER_HEADER, UrlSearch };
