// Decides when a waiting call asks the cluster, and when it gives up.
"use strict";
/** @import * as Api from "../../types.d.ts" */
/** @import { Poll, Waiter } from "./line.js" */
/** @import { Wait } from "./wait.js" */

const { QuorateError } = require("../error.js");
const { sleep, within } = require("../time.js");
const { Holds } = require("./holds.js");
const { Line } = require("./line.js");
const { floorUnits, limitName, shortfalls } = require("./units.js");

/** A settlement or a release can free units before `retryAfterMs`. */
const POLL_INTERVAL_MS = 500;

/**
 * @param {readonly Api.Limit[]} limits
 * @returns {string}
 */
function lineName(limits) {
  const names = limits.map((one) => limitName(one) + (String(one.leave).includes("%") ? one.leave : floorUnits(one.leave, 0)));
  return names.sort().join();
}

/**
 * Returns the denial of a call whose turn has not come. If the units are there, an earlier caller is waiting for them.
 * @param {Api.Decision} peeked
 * @returns {Api.Decision}
 */
function deniedInLine(peeked) {
  if (!peeked.allowed) return peeked;
  const denial = { allowed: false, delayMs: undefined, retryAfterMs: POLL_INTERVAL_MS };
  return { ...peeked, ...denial, limits: peeked.limits.map((one) => (one.shadow ? one : { ...one, ...denial })) };
}

/**
 * Returns whether nothing can lift a denial. Under credits, a settlement or a new lot can, even if time cannot.
 * @param {Api.Decision} denial
 * @returns {boolean}
 */
function isPermanent({ retryAfterMs, limits }) {
  if (retryAfterMs !== undefined) return false;
  const untimed = limits.filter((one) => !one.allowed && !one.shadow && one.retryAfterMs === undefined);
  return untimed.length === 0 || untimed.some((one) => one.credits === undefined);
}

/**
 * @param {Wait} wait
 * @param {Line} line
 * @param {Waiter} waiter
 * @param {"attempt" | "peek"} step
 * @returns {Promise<Poll | undefined>} Undefined if there is no decision, and time to ask again.
 */
async function ask(wait, line, waiter, step) {
  const askedAt = performance.now();
  try {
    const poll = { decision: await wait[step](), askedAt };
    line.share(waiter, poll);
    return poll;
  } catch (error) {
    if (!(error instanceof QuorateError) || error.mayHaveCharged || wait.leftMs === 0) throw error;
    if (error.isUnavailable || error.code === "queue_full") return undefined;
    throw error;
  }
}

class Waiters {
  /**
   * Each line has a running call.
   * @type {Map<string, Line>}
   */
  #lines = new Map();
  #arrivals = 0;
  holds = new Holds();

  /**
   * Drops the denials that the waiters for a key share.
   * @param {Api.Key} key
   * @returns {void}
   */
  forgetDenials(key) {
    const part = JSON.stringify(String(key));
    for (const [name, line] of this.#lines) if (name.includes(part)) line.forgetDenial();
  }

  /**
   * Resolves to a grant, or to the denial that has ended the wait.
   * @param {Wait} wait
   * @returns {Promise<Api.Decision>}
   */
  async run(wait) {
    const { limits, content } = wait;
    const name = lineName(limits);
    const line = this.#lines.get(name) ?? new Line();
    const cost = limits.reduce((sum, one) => sum + (one.cost ?? 1), 0);
    const waiter = { limits, content, cost, arrival: this.#arrivals++ };
    this.#lines.set(name, line);
    line.calls++;
    /** @type {Api.Decision | undefined} */
    let result;
    try {
      result = await this.#waitInLine(wait, line, waiter);
      return result;
    } finally {
      line.leave(waiter, result);
      if (--line.calls === 0) this.#lines.delete(name);
    }
  }

  /**
   * @param {Wait} wait
   * @param {Line} line
   * @param {Waiter} waiter
   * @returns {Promise<Api.Decision>}
   */
  async #waitInLine(wait, line, waiter) {
    const { signal } = wait;
    let next = await this.#arrive(wait, line, waiter);
    while (typeof next === "number") {
      if (next > 0 && line.isTurn(waiter)) await sleep(Math.min(next, wait.leftMs), signal);
      while (!line.isTurn(waiter) && wait.leftMs > 0 && !signal?.aborted) {
        await within(new Promise((resolve) => (waiter.wake = resolve)), wait.leftMs, signal);
      }
      signal?.throwIfAborted();
      if (!line.isTurn(waiter) && !wait.mayReplay) {
        const shared = line.sharedDenial(waiter);
        if (shared) return shared.decision;
        if (!line.isAside(waiter)) return deniedInLine(await wait.peek());
      }
      next = this.#place(wait, line, waiter, await ask(wait, line, waiter, "attempt"));
    }
    return next;
  }

  /**
   * Makes a call's first attempt. Behind other waiters, it only finds out whether waiting can help.
   * @param {Wait} wait
   * @param {Line} line
   * @param {Waiter} waiter
   * @returns {Promise<Api.Decision | number>} The result of the call, or the pause before its next attempt.
   */
  async #arrive(wait, line, waiter) {
    // Without a permit when its time is up, the call still gets its one attempt.
    const hasPermit = await line.firstAttempts.acquire(() => wait.leftMs, { signal: wait.signal });
    try {
      wait.signal?.throwIfAborted();
      const shared = wait.mayReplay ? undefined : line.sharedDenial(waiter);
      if (shared) return this.#place(wait, line, waiter, shared);
      if (wait.isRetry || line.isTurn(waiter)) return this.#place(wait, line, waiter, await ask(wait, line, waiter, "attempt"));
      line.join(waiter, false);
      const poll = await ask(wait, line, waiter, "peek");
      if (poll?.decision.allowed) return 0;
      // The units may be missing because an earlier call with this ID has them.
      return this.#place(wait, line, waiter, poll && wait.mayReplay ? await ask(wait, line, waiter, "attempt") : poll);
    } finally {
      if (hasPermit) line.firstAttempts.release();
    }
  }

  /**
   * Ends the call after `poll`, or puts it into the queue that fits its prospects.
   * @param {Wait} wait
   * @param {Line} line
   * @param {Waiter} waiter
   * @param {Poll | undefined} poll
   * @returns {Api.Decision | number} The result of the call, or the pause before its next attempt.
   */
  #place(wait, line, waiter, poll) {
    waiter.hasPass = false;
    if (!poll) {
      line.join(waiter, line.isAside(waiter));
      return POLL_INTERVAL_MS;
    }
    const { decision, askedAt } = poll;
    if (decision.allowed || isPermanent(decision) || wait.leftMs === 0) return decision;
    // The cluster may come back and grant what a fallback has denied.
    const tooLong = decision.degraded ? [] : shortfalls(wait.limits, decision).filter(({ ms }) => ms === Infinity || ms > wait.leftMs);
    if (tooLong.length > 0 && !wait.waitsForSettlements) return decision;
    // The reservations of calls that have passed a waiter must not bring it back in front of the next ones.
    const lacksHolds = tooLong.some(({ name, units }) => line.isAside(waiter) || units <= 0 || units > this.holds.units(name, askedAt));
    // The call waits for the rollback of a replayed denial, and must not hold up others meanwhile.
    const isAside = lacksHolds || decision.replayed === true;
    line.join(waiter, isAside);
    return isAside ? POLL_INTERVAL_MS : Math.min(decision.retryAfterMs ?? Infinity, POLL_INTERVAL_MS);
  }
}

module.exports = { Waiters };
