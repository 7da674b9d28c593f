// Takes, renews and releases the permits of middleware.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Decider } from "./decider.js" */
/** @import { Observer } from "./observer.js" */
/** @import { Returns } from "./returns.js" */
/** @import { Transport } from "./transport.js" */

const { QuorateError } = require("./error.js");
const { fallBack } = require("./fallback.js");
const { errorText, warn } = require("./warn.js");

const RENEWALS_PER_TTL = 3;
const LONGEST_RENEWAL_INTERVAL_MS = 3_600_000;

/**
 * @typedef {object} Permit
 * @property {Api.Decision} decision
 * @property {(isAbandoned: () => boolean) => void} keep Renews the permit until it is released or abandoned.
 * @property {() => void} release Works in the background, and only once.
 */
/** @typedef {(limits: Api.Limit[], timeoutMs: number | undefined) => Promise<Api.Decision>} Take */

class Permits {
  #client;
  #transport;
  #decider;
  #observer;
  #take;
  #returns;

  /** @param {{ client: Pick<Api.Client, "renewPermit">, transport: Transport, decider: Decider, observer: Observer, returns: Returns, take: Take }} parts */
  constructor({ client, transport, decider, observer, returns, take }) {
    this.#observer = observer;
    this.#client = client;
    this.#transport = transport;
    this.#decider = decider;
    this.#returns = returns;
    this.#take = take;
  }

  /**
   * Takes one permit for `limits`, which are concurrency limits.
   * @param {Api.Limit[]} limits
   * @returns {Promise<Permit | undefined>} Undefined if a check must decide them.
   */
  async take(limits) {
    const result = this.#decide(limits);
    if ((await result.catch(() => null)) === undefined) return undefined;
    return this.#hold(limits, await this.#observer.watch("takePermit", limits, /** @type {Promise<Api.Decision>} */ (result)));
  }

  /**
   * @param {Api.Limit[]} limits
   * @returns {Promise<Api.Decision | undefined>}
   */
  async #decide(limits) {
    const { breaker, policies } = this.#transport;
    await this.#returns.of(limits);
    try {
      // Only a call without a timeout of its own fails at once in a long outage.
      return await this.#take(limits, breaker.isLongOutage ? undefined : this.#transport.checkTimeoutMs(limits));
    } catch (error) {
      if (!(error instanceof QuorateError)) throw error;
      // A policy's algorithm has changed, which the check then shows.
      if (error.code === "not_applicable") return undefined;
      if (!error.isUnavailable) throw error;
      const choice = this.#decider.fallback.choose(limits, error);
      // A gateway's local fallback decides checks, but issues no permits.
      if (choice === "throw" && !policies.mayFailClosed(limits)) return undefined;
      return fallBack(choice, error);
    }
  }

  /**
   * @param {Api.Limit[]} limits
   * @param {Api.Decision} taken
   * @returns {Permit}
   */
  #hold(limits, { handle, ...decision }) {
    delete decision.handleExpiresAtMs;
    // The ID is the client's own, so this is no repeat of the customer's.
    delete decision.replayed;
    /** @type {any} */
    let timer;
    const release = () => {
      clearInterval(timer);
      if (handle) this.#returns.add(limits, this.#decider.refunds.sendInBackground({ route: "permits/release", body: { handle } }, limits));
      handle = undefined;
    };
    const renew = async () => {
      try {
        const renewed = handle && (await this.#client.renewPermit(handle));
        if (!handle) return;
        if (renewed) handle = renewed;
        else clearInterval(timer);
      } catch (error) {
        warn(this, "renewal", `a request may outlast its permit, as the renewal failed: ${errorText(error)}`);
      }
    };
    /** @type {Permit["keep"]} */
    const keep = (isAbandoned) => {
      if (!handle) return;
      // A key that has just granted a permit recovers after the policy's `ttl`.
      const intervalsMs = decision.limits.map((one) => (one.resetAfterMs || Infinity) / RENEWALS_PER_TTL);
      timer = setInterval(() => (isAbandoned() ? release() : renew()), Math.min(LONGEST_RENEWAL_INTERVAL_MS, ...intervalsMs));
      timer.unref?.();
    };
    return { decision, keep, release };
  }
}

module.exports = { Permits };
