// Takes, renews and releases the permits of middleware.
//
// A policy's first request must know whether that is a concurrency limit. So unless a decision has shown that it is none, a probe
// asks for a permit of cost 0, which other policies refuse.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Decider } from "./decider.js" */
/** @import { Observer } from "./observer.js" */
/** @import { Transport } from "./transport.js" */

const { limitBody } = require("./bodies.js");
const { QuorateError } = require("./error.js");
const { fallBack } = require("./fallback.js");
const { within } = require("./time.js");
const { errorText, warn } = require("./warn.js");

/** A policy's algorithm can change. */
const PROBE_INTERVAL_MS = 60_000;
/** The last two come from a proxy that does not forward the route. */
const NO_PERMITS = ["not_applicable", "not_found", "protocol"];
const MAX_POLICIES = 4096;
/** The longest that a request waits for the release of an earlier one with its key. */
const RELEASE_WAIT_MS = 1000;
const RENEWALS_PER_TTL = 3;
const LONGEST_RENEWAL_INTERVAL_MS = 3_600_000;

/**
 * @typedef {object} Permit
 * @property {Api.Decision} decision
 * @property {(isAbandoned: () => boolean) => void} keep Renews the permit until it is released or abandoned.
 * @property {() => void} release Works in the background, and only once.
 */
/** @typedef {(limits: Api.Limit[], timeoutMs: number | undefined) => Promise<Api.Decision>} Take */

/** @type {(limit: Api.Limit) => string} */
const nameOf = ({ policy, key }) => `${policy} ${key}`;

class Permits {
  #client;
  #transport;
  #decider;
  #observer;
  #take;
  /** @type {Map<string, { isConcurrency?: boolean, probedAt: number, probe?: Promise<void> }>} */
  #policies = new Map();
  /**
   * The latest unfinished release of each policy and key.
   * @type {Map<string, Promise<unknown>>}
   */
  #releases = new Map();

  /** @param {{ client: Pick<Api.Client, "renewPermit">, transport: Transport, decider: Decider, observer: Observer, take: Take }} parts */
  constructor({ client, transport, decider, observer, take }) {
    this.#observer = observer;
    this.#client = client;
    this.#transport = transport;
    this.#decider = decider;
    this.#take = take;
  }

  /**
   * Returns the concurrency limits among `all`. Only a policy's first requests wait for its probe.
   * @param {Api.Limit[]} all
   * @returns {Promise<Api.Limit[]>}
   */
  async select(all) {
    const limits = all.filter(({ policy }) => this.#transport.policies.mayHavePermits(policy));
    if (limits.length === 0) return limits;
    const now = performance.now();
    const firstProbes = [];
    for (const limit of limits) {
      let known = this.#policies.get(limit.policy);
      if (!known) {
        if (this.#policies.size >= MAX_POLICIES) this.#policies.clear();
        this.#policies.set(limit.policy, (known = { probedAt: -Infinity }));
      }
      if (!known.probe && now - known.probedAt >= PROBE_INTERVAL_MS) known.probe = this.#probe(limitBody(limit), known);
      if (known.isConcurrency === undefined && !this.#transport.breaker.isOpen) firstProbes.push(known.probe);
    }
    if (firstProbes.length > 0) await Promise.all(firstProbes);
    return limits.filter((limit) => this.#policies.get(limit.policy)?.isConcurrency);
  }

  /**
   * @param {object} limit
   * @param {{ isConcurrency?: boolean, probedAt: number, probe?: Promise<void> }} known
   * @returns {Promise<void>} It never rejects.
   */
  async #probe(limit, known) {
    const { timeoutMs } = this.#transport;
    try {
      await this.#transport.send({ route: "permits/take", body: { ...limit, cost: 0 }, isReadOnly: true, isProbe: true, timeoutMs });
      Object.assign(known, { isConcurrency: true, probedAt: performance.now() });
    } catch (error) {
      // After any other error, the next request asks again, and its check reports the fault.
      if (error instanceof QuorateError && NO_PERMITS.includes(error.code)) Object.assign(known, { isConcurrency: false, probedAt: performance.now() });
    } finally {
      known.probe = undefined;
    }
  }

  /**
   * Takes one permit for `limits`, which `select` has returned.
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
    const releases = limits.flatMap((limit) => this.#releases.get(nameOf(limit)) ?? []);
    const { breaker, policies } = this.#transport;
    if (releases.length > 0 && !breaker.isOpen) await within(Promise.all(releases), RELEASE_WAIT_MS);
    try {
      // Only a call without a timeout of its own fails at once in a long outage.
      return await this.#take(limits, breaker.isLongOutage ? undefined : this.#transport.checkTimeoutMs(limits));
    } catch (error) {
      if (!(error instanceof QuorateError)) throw error;
      if (error.code === "not_applicable") {
        for (const { policy } of limits) this.#policies.delete(policy);
        return undefined;
      }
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
      if (handle) this.#release(limits, handle);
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

  /**
   * @param {Api.Limit[]} limits
   * @param {string} handle
   */
  #release(limits, handle) {
    const names = limits.map(nameOf);
    const released = this.#decider.refunds.sendInBackground({ route: "permits/release", body: { handle } }).then(() => {
      for (const name of names) if (this.#releases.get(name) === released) this.#releases.delete(name);
    });
    for (const name of names) this.#releases.set(name, released);
  }
}

module.exports = { Permits };
