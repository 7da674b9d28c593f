// Finds the URL of the node that leads, where a check takes one hop. Other nodes name the leader in a header, but not its URL.
"use strict";

const LEADER_HEADER = "quorate-leader";
/** The time after which the client looks again for a leader that it has not found, or has had to leave. */
const SEARCH_INTERVAL_MS = 10_000;

class LeaderSearch {
  #count;
  #move;
  /** @type {string | undefined} */
  #sought;
  #startedAt = -Infinity;

  /**
   * @param {number} count The number of URLs.
   * @param {(index: number) => void} move Sends further calls to that URL.
   */
  constructor(count, move) {
    this.#count = count;
    this.#move = move;
  }

  /**
   * Returns whether to `start` a search after an answer.
   * @param {string | undefined} leader The value of its header.
   * @returns {boolean}
   */
  isDue(leader) {
    if (leader === undefined || leader === "self") return false;
    if (leader === this.#sought && performance.now() < this.#startedAt + SEARCH_INTERVAL_MS) return false;
    this.#sought = leader;
    this.#startedAt = performance.now();
    return true;
  }

  /**
   * Asks each other URL in the background.
   * @param {number} current
   * @param {(index: number) => Promise<string | undefined>} ask Returns the header of that URL. It never rejects.
   * @returns {void}
   */
  start(current, ask) {
    for (let index = 0; index < this.#count; index++) {
      if (index !== current) void ask(index).then((leader) => leader === "self" && this.#move(index));
    }
  }
}

module.exports = { LEADER_HEADER, LeaderSearch };
