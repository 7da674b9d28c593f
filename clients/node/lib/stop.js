// The parts of an AbortController and its signal that the client uses, at a fraction of their cost.
"use strict";

class Stop {
  aborted = false;
  /** @type {Set<() => void>} */
  #listeners = new Set();

  /**
   * @param {"abort"} _type
   * @param {() => void} listener
   */
  addEventListener(_type, listener) {
    this.#listeners.add(listener);
  }

  /**
   * @param {"abort"} _type
   * @param {() => void} listener
   */
  removeEventListener(_type, listener) {
    this.#listeners.delete(listener);
  }

  /** @returns {void} */
  abort() {
    if (this.aborted) return;
    this.aborted = true;
    for (const listener of this.#listeners) listener();
  }
}

module.exports = { Stop };
