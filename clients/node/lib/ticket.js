// The limits of a guard for one request, which are either deferred or prepaid.
//
//   the ticket ends as                                  deferred                           prepaid
//   a later limiter takes it over, and grants           it has joined that check           it stays charged
//   that limiter denies, or gets no decision            it costs nothing                   it is refunded
//   it grants, and a further limiter does not           it stays charged                   it is refunded
//   a CORS preflight succeeds                           it costs nothing                   it is refunded
//   any other response starts, or the request ends      it is charged in the background    it stays charged
//
// A refund loses a token bucket's refill since the charge. So a limiter that another may follow leaves a deferred ticket
// open during a burst, and after the other has denied a request of its slot. It then costs nothing if either denies.
//
// Invariant: a ticket ends once. A deferred one counts in its slot until a later limiter has taken it over or has refused its
// request, or the slot has seen its charge.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Followers } from "./followers.js" */
/** @import { Slot } from "./guard-slots.js" */
/** @import { LimiterClient } from "./request-check.js" */

const { INTERNALS } = require("./client.js");
const { Connection } = require("./connection.js");
const { routeOf } = require("./followers.js");
const { DEBT_LOW_MS } = require("./guard-slots.js");
const { headerOf } = require("./headers.js");
const { isSameLimit } = require("./keys.js");
const { check } = require("./request-check.js");

/**
 * A browser sends no credentials in a preflight, so a request that has some may be a guess.
 * @param {any} request
 * @returns {boolean}
 */
function isPreflight(request) {
  const has = (/** @type {string} */ name) => headerOf(request, name) !== undefined;
  return request.method === "OPTIONS" && has("origin") && has("access-control-request-method") && !["authorization", "cookie", "x-api-key"].some(has);
}

/**
 * @param {unknown} given The last argument of `writeHead`.
 * @returns {unknown[]} It includes the name of each header.
 */
function namesIn(given) {
  if (Array.isArray(given)) return given.flat();
  return typeof given === "object" && given !== null ? Object.keys(given) : [];
}

class Ticket {
  #request;
  #slot;
  #endCharge;
  /** @type {"open" | "taken" | "paid" | "settled" | "closed"} */
  #state = "open";
  /** Whether the request is among the deferred ones of its slot. */
  #isCounted;
  #hasEnded = false;
  #route = "";
  /**
   * Those of the later limiter that has granted the request last.
   * @type {Followers | undefined}
   */
  #grantedBy;

  /**
   * @param {LimiterClient} client
   * @param {unknown} request
   * @param {Api.Limit[]} limits
   * @param {Slot} slot It already counts this ticket, if that is deferred.
   * @param {(isCharged: boolean) => Promise<unknown>} [endCharge] Ends the charge of a prepaid ticket.
   */
  constructor(client, request, limits, slot, endCharge) {
    this.client = client;
    this.limits = limits;
    this.#request = request;
    this.#slot = slot;
    this.#endCharge = endCharge;
    this.#isCounted = !endCharge;
  }

  /** Whether the request has been answered or has ended before any limiter took this ticket over. */
  get isClosed() {
    return this.#state === "closed";
  }

  get isSettled() {
    return this.#state === "settled";
  }

  /**
   * Hands the ticket to a later limiter, which must then call `pass` or `cancel`.
   * @param {Followers} followers Those of that limiter.
   * @param {Api.Limit[]} limits
   * @returns {Api.Limit[] | undefined} The limits that it must check, unless it leaves the ticket as it is.
   */
  takeOver(followers, limits) {
    this.#route ||= routeOf(this.#request);
    this.#grantedBy?.record(this.#route, true);
    if (this.#state !== "open") return undefined;
    if (!this.#endCharge) {
      const unnamed = this.limits.filter((own) => !limits.some((limit) => isSameLimit(limit, own)));
      const mayBeFollowed = followers.mayExistOn(this.#route);
      if (mayBeFollowed && this.#slot.isAtRisk && unnamed.length === this.limits.length) return undefined;
      this.#state = "taken";
      // That check is exact, so the request needs no margin. Before a further limiter, its place shows others the burst.
      if (!mayBeFollowed) this.#leaveSlot();
      return unnamed.length === 0 ? limits : [...limits, ...unnamed];
    }
    this.#state = "taken";
    return limits.flatMap((limit) => {
      const paid = this.limits.find((own) => isSameLimit(own, limit));
      if (!paid) return limit;
      const cost = (limit.cost ?? 1) - (paid.cost ?? 1);
      return cost <= 0 ? [] : { ...limit, cost };
    });
  }

  /** @param {Api.Decision} decision It may include this ticket's limits. */
  record(decision) {
    this.#slot.record(this.limits, decision);
  }

  /** @param {Followers} followers Those of a limiter that has granted the request. */
  pass(followers) {
    this.#grantedBy = followers;
    if (this.#state === "taken") this.#state = "paid";
    // A response that has started during the check does not close the ticket again.
    if (this.#hasEnded) this.close();
  }

  /**
   * Ends the ticket, as a limiter has refused its request.
   * @param {boolean} isDenied False if the check has failed.
   * @returns {Promise<void>} It never rejects.
   */
  async cancel(isDenied) {
    if (isDenied && this.#grantedBy) this.#slot.markDenied();
    if (!this.isSettled && !this.isClosed) await this.#settle(false);
  }

  /**
   * Ends the ticket, unless a limiter is checking it.
   * @param {number} [status] Absent if the request has ended without a response.
   * @param {() => unknown[]} [headerNames] Returns those of the response.
   * @returns {void}
   */
  close(status = 0, headerNames = () => []) {
    this.#hasEnded = true;
    // A request that fails or is canceled may not have come far enough to show anything.
    if (status > 0 && status < 400) this.#grantedBy?.record(this.#route, false);
    if (this.#state === "paid") void this.#settle(true);
    if (this.#state !== "open") return;
    this.#state = "closed";
    const isFree = status >= 200 && status < 300 && isPreflight(this.#request) && headerNames().some((name) => /^access-control-allow-/i.test(`${name}`));
    if (this.#endCharge) return this.#track(this.#endCharge(!isFree));
    if (isFree) this.#leaveSlot();
    else this.#track(this.#chargeLate());
  }

  /**
   * Closes the ticket when `response` starts or ends.
   * @param {any} response That of `node:http` or `node:http2`.
   * @returns {void}
   */
  watch(response) {
    const connection = new Connection(this.#request, response);
    if (connection.isClosed || response.headersSent) return this.close();
    const { writeHead } = response;
    response.writeHead = (/** @type {any[]} */ ...args) => {
      const result = writeHead.apply(response, args);
      this.close(args[0], () => [...response.getHeaderNames(), ...namesIn(args.at(-1))]);
      return result;
    };
    connection.watchHandshake(() => this.close());
    connection.onClose(() => this.close());
  }

  #leaveSlot() {
    if (this.#isCounted) this.#slot.endDeferred();
    this.#isCounted = false;
  }

  /** @param {boolean} isCharged */
  #settle(isCharged) {
    this.#state = "settled";
    this.#leaveSlot();
    return this.#endCharge?.(isCharged);
  }

  /** @param {Promise<unknown>} work Closing the client waits for it. */
  #track(work) {
    this.client[INTERNALS]?.returns.add(this.limits, work);
  }

  async #chargeLate() {
    const { client, limits } = this;
    try {
      const decision = await check(client, limits, { refundIfLate: false });
      this.record(decision);
      if (decision.degraded || !decision.allowed) this.#slot.markLow();
      if (!decision.degraded && !decision.allowed) await Promise.allSettled(limits.map((limit) => this.#recordDebt(limit)));
    } catch {
      // The client has logged the cause, and the next request meets it in its own check.
      this.#slot.markLow();
    } finally {
      this.#leaveSlot();
    }
  }

  /**
   * @param {Api.Limit} limit
   * @returns {Promise<void>} It rejects if the policy cannot be adjusted.
   */
  async #recordDebt({ policy, key, cost = 1 }) {
    const adjusted = await this.client.adjust?.(policy, key, cost);
    this.#slot.markLow(Math.max(adjusted?.resetAfterMs ?? 0, DEBT_LOW_MS));
  }
}

module.exports = { Ticket };
