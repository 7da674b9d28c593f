// What a limiter after a guard has learned about each route: whether a further limiter follows it there.
"use strict";

const MAX_ROUTES = 1024;
const MAX_ROUTE_CHARACTERS = 200;
/** The query, and the rest of a segment from its first digit, which usually belongs to an ID. */
const VARIABLE = /\?.*|\d[^/?]*/g;

/**
 * Returns the name of a request's route. Middleware may run before the framework has matched one.
 * @param {any} request
 * @returns {string}
 */
function routeOf(request) {
  return `${request?.method} ${request?.originalUrl ?? request?.url}`.slice(0, MAX_ROUTE_CHARACTERS).replace(VARIABLE, "");
}

class Followers {
  /** @type {Map<string, boolean>} */
  #isFollowed = new Map();

  /**
   * Returns true unless requests for `route` have ended, and none has met a further limiter.
   * @param {string} route
   * @returns {boolean}
   */
  mayExistOn(route) {
    return this.#isFollowed.get(route) ?? true;
  }

  /**
   * @param {string} route
   * @param {boolean} isFollowed Whether a request that the limiter had granted has met a further one.
   * @returns {void}
   */
  record(route, isFollowed) {
    if (!isFollowed && this.#isFollowed.has(route)) return;
    if (this.#isFollowed.size >= MAX_ROUTES) this.#isFollowed.clear();
    this.#isFollowed.set(route, isFollowed);
  }
}

module.exports = { Followers, routeOf };
