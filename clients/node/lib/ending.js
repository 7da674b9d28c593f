// Decides by the way in which a request ends whether its grant stays charged.
//
//   ending                                                       counts as
//   the customer leaves, or is answered, before the handler      never served: the grant is given back
//   the response's first chunk or its end                        its status
//   the application destroys the response before that            500
//   a refused upgrade                                            403
//   the customer leaves after the handler has started            served
//
// Invariants: the first ending counts, and a grant is given back at most once. Under the application's ID that is a give-up,
// which leaves the holds of other requests alone.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { earlierGrants, servedReplays } = require("./charge.js");
const { ABANDON } = require("./client.js");
const { Connection } = require("./connection.js");
const { HeldResponse } = require("./held-response.js");
const { Stop } = require("./stop.js");
const { sleep, within } = require("./time.js");
const { errorText, warn } = require("./warn.js");

/** The longest that a response waits for its refund, which then goes on in the background. */
const REFUND_WAIT_MS = 1000;
/** These can be the answer to a lookup, so `refundOn` alone decides whether they are billed. */
const NOT_FOUND = [404, 410];

/**
 * @typedef {object} Terms The settings of one limiter.
 * @property {Api.RefundingClient & { [ABANDON]?: (grant: Api.Decision) => Promise<void> | undefined }} client
 * @property {((status: number) => unknown) | undefined} refundOn
 * @property {boolean} refundsIfLate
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

/**
 * Returns the response of `node:http` or `node:http2` that `response` is or wraps, if there is one.
 * @param {any} response
 * @returns {any}
 */
function nodeResponse(response) {
  const raw = response?.raw ?? response;
  return typeof raw?.once === "function" && typeof raw.end === "function" ? raw : undefined;
}

/** The grant of one limiter, for a request that has an ID or whose limiter has `refundOn`. */
class Ending {
  #terms;
  #grant;
  #response;
  #connection;
  /** @type {"admitted" | "running" | "left" | "kept" | "returned"} */
  #state = "admitted";
  /**
   * The latest answer of `refundOn`, which is asked once for each status.
   * @type {{ status: number, isRefunded: boolean } | undefined}
   */
  #verdict;

  /**
   * @param {Terms} terms
   * @param {Api.Decision} grant
   * @param {unknown} request
   * @param {unknown} response
   */
  constructor(terms, grant, request, response) {
    this.#terms = terms;
    this.#grant = grant;
    this.#response = nodeResponse(response);
    this.#connection = new Connection(request, this.#response);
  }

  get hasLeft() {
    return this.#connection.isClosed;
  }

  /** Whether the handler must not start, as nobody would get its response. */
  get isTooLate() {
    const { client, refundOn, refundsIfLate } = this.#terms;
    // An application's own client gives nothing back, so the request is billed.
    if (!client[ABANDON] && !refundOn) return false;
    return this.hasLeft || (this.#response?.writableEnded === true && (refundsIfLate || refundOn !== undefined));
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
    this.#state = "returned";
    const { client, refundOn } = this.#terms;
    const undone = client[ABANDON]?.(this.#grant);
    if (undone || !refundOn) return undone;
    const refund = async () => client.refund?.(this.#grant);
    return refund().catch((error) => warn(client, "refund", `a failed request stays charged, as its refund failed: ${errorText(error)}`));
  }

  /**
   * Gives the grant back as a later limiter keeps the handler from starting, unless the request has already been served.
   * @returns {void}
   */
  cancel() {
    if (!this.#response?.headersSent || this.#response.statusCode >= 400) void this.giveBack();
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
    const { refundOn } = this.#terms;
    if (!this.#response || !(refundOn || this.#grant.replayed)) return;
    this.#watchBody();
    this.#connection.watchHandshake((status) => this.#end(this.hasLeft ? undefined : status));
    this.#connection.watchClose(() => this.#close());
    if (refundOn) this.#holdForRefund();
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

  /** Sends a refund before the response, so that an immediate retry finds its units. */
  #holdForRefund() {
    const held = new HeldResponse(this.#response, (status) => {
      if (this.#state !== "running" || this.hasLeft || !this.#isRefunded(status)) return undefined;
      return async () => {
        let isHeld = true;
        const release = () => {
          if (!isHeld) return;
          isHeld = false;
          stopWatching();
          try {
            held.release({});
          } catch (error) {
            held.fail(this.#terms.client, error);
          }
        };
        const stopWatching = this.#connection.beforeDestroy(release);
        // In an outage, every response would wait in vain.
        await within(Promise.resolve(this.giveBack()), this.#grant.degraded ? 0 : REFUND_WAIT_MS);
        release();
      };
    });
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
    if (status === undefined) this.#state = "left";
    else if (this.#isRefunded(status) || this.#isFailedReplay(status)) void this.giveBack();
    else this.#state = "kept";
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
    if (this.#verdict?.status === status) return this.#verdict.isRefunded;
    const { client, refundOn } = this.#terms;
    let isRefunded = false;
    try {
      const answer = refundOn?.(status);
      if (answer instanceof Promise) {
        answer.catch(() => {});
        throw new TypeError("it must return a boolean, and not a promise");
      }
      isRefunded = Boolean(answer);
    } catch (error) {
      warn(client, "refundOn", `a request stays charged, as refundOn failed for the status ${status}: ${errorText(error)}`);
    }
    this.#verdict = { status, isRefunded };
    return isRefunded;
  }
}

module.exports = { Ending, nodeResponse, parseRefundOn };
