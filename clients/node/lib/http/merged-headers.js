// Merges sets of headers. Most calls have the same ones, and an endpoint encodes the same object only once.
"use strict";

/** @typedef {Readonly<Record<string, string>>} Headers */

/**
 * Returns a function that merges headers, and returns its latest result again for the same arguments.
 * @returns {(first: Headers, second?: Headers, third?: Headers) => Headers}
 */
function headerMerger() {
  /** @type {(Headers | undefined)[]} */
  let latest = [];
  /** @type {Headers} */
  let merged = {};
  return (first, second, third) => {
    if (first !== latest[0] || second !== latest[1] || third !== latest[2]) {
      latest = [first, second, third];
      merged = Object.assign({}, first, second, third);
    }
    return merged;
  };
}

module.exports = { headerMerger };
