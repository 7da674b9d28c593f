// Decides by the way in which a request ends whether its grant stays charged.
//
//   ending                                                       counts as
//   the customer leaves, or is answered, before the handler      never served: the grant is given back
//   a later limiter refuses a billed request                     never served
//   the client is closed before a billed request's response      never served
//   the response's first chunk or its end                        its status
//   the application destroys the response before that            500
//   a refused upgrade                                            403
//   the customer leaves after the handler has started            served
//
// Invariants: the first ending counts, and a grant is given back at most once. Under the application's ID that is a give-up,
// which leaves the holds of other requests alone.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Exchange } from "./admission.js" */
/** @import { LimiterClient } from "./request-check.js" */

const { earlierGrants, keptCharges, servedReplays } = require("./charge.js");
const { ABANDON, INTERNALS } = require("./client.js");
const { Connection, nodeResponse } = require("./connection.js");
const { warnOfCharge, warnOfLostRefund } = require("./lost-refund.js");
const { Stop } = require("./stop.js");
const { sleep } = require("./time.js");
const { errorText } = require("./warn.js");

const REDIRECTS = [301, 302, 303, 307, 308];
/** These can be the answer to a lookup, so `refundOn` alone decides whether they are billed. */
const NOT_FOUND = [404, 410];

/**
 * @typedef {object} Terms
 * @property {LimiterClient} client
 * @property {((status: number) => unknown) | undefined} refundOn
 * @property {Api.Limit[]} limits Those that a refund gives back.
 * @property {boolean} isBilled
 * @property {boolean} isWatched Whether the limiter will see the request end.
 */

/**
 * Returns the option `refundOn` as a function.
 * @param {{ client: Api.RefundingClient, refundOn?: Api.RefundOn | undefined }} settings
 * @returns {Terms["refundOn"]}
 */
function parseRefundOn({ client, refundOn }) {
  if (refundOn === undefined) return undefined;
  if (typeof client.refund !== "function") throw new TypeError("refundOn needs a client that has the method refund");
  if (typeof refundOn === "function") return refundOn;
  if (!Array.isArray(refundOn) || !refundOn.every((status) => Number.isInteger(status) && status >= 100 && status < 1000)) {
    throw new TypeError("refundOn must be a function of the status, or an array of statuses such as [500, 503]");
  }
  const statuses = new Set(refundOn);
  return (status) => statuses.has(status);
}

/** The grant of one limiter, for a request that is billed or has an ID, or whose limiter has `refundOn`. */
class Ending {
  #terms;
  #grant;
  #exchange;
  #response;
  #connection;
  /** @type {"admitted" | "running" | "left" | "kept" | "returned"} */
  #state = "admitted";

  /**
   * @param {Terms} terms
   * @param {Api.Decision} grant
   * @param {Exchange} exchange
   */
  constructor(terms, grant, exchange) {
    this.#terms = terms;
    this.#grant = grant;
    this.#exchange = exchange;
    this.#response = nodeResponse(exchange.response);
    this.#connection = new Connection(exchange.request, this.#response);
    if (terms.isBilled && terms.isWatched) terms.client[INTERNALS]?.unfinished.add(this);
  }

  get hasLeft() {
    return this.#connection.isClosed;
  }

  /** Whether the handler must not start, as nobody would get its response. */
  get isTooLate() {
    const { client, refundOn } = this.#terms;
    // An application's own client gives nothing back, so the request is billed.
    if (!client[ABANDON] && !refundOn) return false;
    return this.hasLeft || this.#response?.writableEnded === true || this.#state === "returned";
  }

  /**
   * Waits for the grant's turn in a leaky bucket, or until the response closes.
   * @returns {Promise<void>}
   */
  async delay() {
    const { delayMs } = this.#grant;
    if (!delayMs || this.isTooLate) return;
    const stop = new Stop();
    const end = () => this.isTooLate && stop.abort();
    this.#response?.once("close", end);
    await sleep(delayMs, stop);
    this.#response?.off("close", end);
  }

  /**
   * Gives the grant back, unless the request has already ended. It never rejects.
   * @returns {Promise<unknown> | undefined}
   */
  giveBack() {
    if (this.#state === "kept" || this.#state === "returned") return undefined;
    const isKept = keptCharges.has(this.#grant);
    this.#leave(isKept ? "kept" : "returned");
    if (isKept) return undefined;
    const { client, refundOn, limits } = this.#terms;
    const undone = client[ABANDON]?.(this.#grant);
    if (undone) client[INTERNALS]?.returns.add(limits, undone);
    if (undone || !refundOn) return undone;
    const refund = async () => client.refund?.(this.#grant);
    return refund().catch((error) => warnOfLostRefund(client, limits, error));
  }

  /**
   * Gives the grant back as a later limiter keeps the handler from starting, unless the request has already been served.
   * @returns {Promise<unknown> | undefined}
   */
  cancel() {
    return !this.#response?.headersSent || this.#response.statusCode >= 400 ? this.giveBack() : undefined;
  }

  /**
   * Records that a later limiter has refused the request. Unless that is billed, its status decides, if one will be sent.
   * @returns {Promise<unknown> | undefined}
   */
  refuse() {
    return this.#terms.isBilled || this.hasLeft ? this.cancel() : undefined;
  }

  /**
   * Records that the request has passed `earlier` before, whose grant this one may replay.
   * @param {Ending} earlier
   * @returns {void}
   */
  follow(earlier) {
    if (earlier.#response === this.#response) earlierGrants.set(this.#grant, [...(earlierGrants.get(this.#grant) ?? []), earlier.#grant]);
  }

  /**
   * Records that the handler starts, and watches its response if that can change the bill.
   * @returns {void}
   */
  start() {
    if (this.#state !== "admitted") return;
    this.#state = "running";
    const { refundOn, isBilled } = this.#terms;
    if (!this.#response || !(isBilled || refundOn || this.#grant.replayed)) return;
    this.#watchBody();
    this.#connection.watchHandshake((status) => this.end(status));
    this.#connection.watchClose(() => this.#close());
  }

  /**
   * Records the status of the response, unless the request has already ended.
   * @param {number} status
   * @returns {void}
   */
  end(status) {
    this.#end(this.hasLeft ? undefined : status);
  }

  #watchBody() {
    const response = this.#response;
    for (const name of ["write", "end", "destroy"]) {
      const method = response[name];
      if (typeof method !== "function") continue;
      response[name] = (/** @type {any[]} */ ...args) => {
        if (this.#state !== "running" || (name === "write" && args[0]?.length === 0)) return method.apply(response, args);
        const hasLeft = this.hasLeft;
        const status = name === "destroy" ? 500 : Number(response.statusCode);
        // If this throws, the framework answers with another status.
        const result = method.apply(response, args);
        this.#end(hasLeft ? undefined : status);
        return result;
      };
    }
  }

  #close() {
    const response = this.#response;
    if (this.#state === "running") this.#end(this.#connection.wasDropped ? 500 : undefined);
    if (this.#state === "kept" && this.#grant.replayed && response.writableFinished && Number(response.statusCode) < 400) {
      // The handler's own listeners can still give it up.
      globalThis.setImmediate(() => servedReplays.add(this.#grant));
    }
  }

  /** @param {number | undefined} status Undefined if the customer has left. */
  #end(status) {
    if (this.#state !== "running") return;
    if (status === undefined) this.#leave("left");
    else if (this.#isFree(status) || this.#isRefunded(status) || this.#isFailedReplay(status)) void this.giveBack();
    else this.#leave("kept");
  }

  /** @param {"left" | "kept" | "returned"} state */
  #leave(state) {
    this.#state = state;
    this.#terms.client[INTERNALS]?.unfinished.delete(this);
  }

  /**
   * Returns whether a billed request has failed, or was answered without a handler.
   * @param {number} status
   * @returns {boolean}
   */
  #isFree(status) {
    if (!this.#terms.isBilled) return false;
    if (status >= 500) return true;
    const { request, response, isRouted } = this.#exchange;
    if (isRouted?.() !== false) return false;
    if (status === 405 || REDIRECTS.includes(status)) return true;
    // A handler that is mounted as middleware has no route either, and may serve any method.
    const has = (/** @type {string} */ name) => response?.getHeader(name) !== undefined;
    return request.method === "OPTIONS" && (status >= 400 || has("allow") || (status === 204 && has("access-control-allow-methods")));
  }

  /**
   * A replay that fails has served nothing, and its handler may leave the refund to the first request.
   * @param {number} status
   * @returns {boolean}
   */
  #isFailedReplay(status) {
    return this.#grant.replayed === true && status >= 400 && !(this.#terms.refundOn && NOT_FOUND.includes(status));
  }

  /**
   * @param {number} status
   * @returns {boolean}
   */
  #isRefunded(status) {
    const { client, refundOn, limits } = this.#terms;
    try {
      const answer = refundOn?.(status);
      if (answer instanceof Promise) {
        answer.catch(() => {});
        throw new TypeError("it must return a boolean, and not a promise");
      }
      return Boolean(answer);
    } catch (error) {
      warnOfCharge(client, "refundOn", limits, `refundOn failed for the status ${status}: ${errorText(error)}`);
      return false;
    }
  }
}

module.exports = { Ending, parseRefundOn };
