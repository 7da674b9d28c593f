// The calls of the HTTP API. `types.d.ts` documents them.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Answer, Call } from "./transport.js" */

const { QuorateError } = require("./error.js");
const { Identity } = require("./identity.js");
const { listing, rows } = require("./listing.js");
const { ACQUIRE, AMOUNTS, CALL, CHANGE, CHECK, CLIENT, KEYED, PEEK, RESERVE, UNSCHEDULE, only } = require("./options.js");
const { Transport, sleep } = require("./transport.js");
const { Waiters } = require("./waiters.js");

/** Exceeds the gateway's default deadline, so that a policy's own `on_unavailable` decides first. */
const CHECK_TIMEOUT_MS = 1500;
/** The least default timeout of calls that wait for a commit. It covers the election of a leader. */
const OPERATION_TIMEOUT_MS = 5000;
const OUTAGE_RETRY_AFTER_SECONDS = 1;
const ACQUIRE_WAIT_MS = 10_000;
/** Names a method that only the store may call. */
const GIVE_BACK = Symbol("give back");
/** The members of a denial that name no key. */
const PROBLEM_MEMBERS = ["type", "title", "status", "detail", "policies", "retry_after_seconds", "violated-policies"];

/**
 * @param {unknown} key
 * @returns {string}
 */
function keyText(key) {
  // Anything else, such as `undefined` for a missing user, would put many callers on one key.
  if (typeof key === "string" || typeof key === "bigint" || Number.isFinite(key)) return String(key);
  throw new TypeError(`a key must be a string or a number, not ${key === null ? "null" : typeof key}`);
}

/**
 * @param {Api.Limit} one
 * @returns {object}
 */
function limitBody(one) {
  const { policy, key, cost, limit, windowMs, leave } = only(one, ["policy", "key"], AMOUNTS);
  return { policy, key: keyText(key), cost, limit, window_ms: windowMs, leave };
}

/**
 * @param {Api.ReservedLimit} one
 * @returns {object}
 */
function reservedBody(one) {
  const { fixed, ...limit } = only(one, ["policy", "key", "fixed"], AMOUNTS);
  return { ...limitBody(limit), fixed: unlessFalse(fixed) };
}

/**
 * @param {Api.Actual} actual
 * @returns {Api.Actual}
 */
function amountsBody(actual) {
  if (typeof actual !== "object" || actual === null || Array.isArray(actual)) return actual;
  // JSON would drop an undefined amount, and turn NaN into null.
  for (const [policy, amount] of Object.entries(actual)) {
    if (amount === undefined || Number.isNaN(amount)) throw new TypeError(`the amount of ${policy} is ${amount}`);
  }
  return actual;
}

/**
 * Divides the options of a call about one key into its limit and the others, which must be among `names`.
 * @template {Api.Amounts} T
 * @param {string} policy
 * @param {Api.Key} key
 * @param {T} options
 * @param {string[]} names
 * @returns {[Api.Limit, Omit<T, keyof Api.Amounts>]}
 */
function single(policy, key, options, names) {
  const { cost, limit, windowMs, leave, ...others } = only(options, AMOUNTS, names);
  return [{ policy, key, cost, limit, windowMs, leave }, others];
}

/**
 * @param {Record<string, any>} body
 * @returns {any}
 */
function camelCased(body) {
  const entries = Object.entries(body).filter(([name]) => !PROBLEM_MEMBERS.includes(name));
  return Object.fromEntries(entries.map(([name, value]) => [name.replace(/_(.)/g, (_, c) => c.toUpperCase()), value]));
}

/**
 * @param {Headers} headers
 * @returns {Api.Replayable}
 */
function replayMark(headers) {
  return headers.get("idempotent-replayed") === "true" ? { replayed: true } : {};
}

/**
 * @param {Answer} answer
 * @returns {Api.Decision}
 */
function decision({ body, headers }) {
  if (typeof body.allowed !== "boolean" || !Array.isArray(body.limits)) {
    throw new QuorateError("protocol", "the answer is no decision; check the gateway's URL", { mayHaveCharged: true });
  }
  const problem = Object.entries(body).filter(([name]) => PROBLEM_MEMBERS.includes(name));
  return {
    ...camelCased(body),
    ...replayMark(headers),
    limits: body.limits.map(camelCased),
    headers: Object.fromEntries([...headers].filter(([name]) => /^(retry-after$|(x-)?ratelimit)/.test(name))),
    ...(problem.length > 0 && { problem: Object.fromEntries(problem) }),
  };
}

/**
 * @param {unknown} choice
 * @returns {Api.OnUnavailable}
 */
function outageChoice(choice) {
  if (choice === "throw" || choice === "allow" || choice === "deny") return choice;
  throw new TypeError(`onUnavailable must be "throw", "allow" or "deny", not ${JSON.stringify(choice)}`);
}

/**
 * @param {boolean} allowed
 * @param {QuorateError} cause
 * @returns {Api.Decision}
 */
function outageDecision(allowed, cause) {
  /** @type {Api.Decision} */
  const result = { allowed, degraded: true, decidedBy: "on_unavailable", limits: [], headers: {}, cause };
  if (allowed) return result;
  const seconds = OUTAGE_RETRY_AFTER_SECONDS;
  return { ...result, retryAfterMs: seconds * 1000, headers: { "retry-after": String(seconds) } };
}

/**
 * @param {Record<string, any>} body
 * @returns {any}
 */
function withScheduled(body) {
  return { ...camelCased(body), ...(body.scheduled && { scheduled: camelCased(body.scheduled) }) };
}

/**
 * @param {Record<string, any>} body
 * @returns {Api.Usage[]}
 */
function usageRows(body) {
  return rows(body, "usage").map((row) => ({ closing: false, incomplete: false, ...camelCased(row) }));
}

/**
 * Leaves out a flag at its default, because an older gateway refuses the members that it does not know.
 * @param {boolean | undefined} flag
 * @returns {true | undefined}
 */
function unlessFalse(flag) {
  return flag === false ? undefined : flag;
}

/** @implements {Api.Client} */
class Client {
  #transport;
  #timeoutMs;
  #onUnavailable;
  #identityState;
  #waiters = new Waiters();

  /** @param {Api.ClientOptions | string} [options] */
  constructor(options = {}) {
    const settings = typeof options === "string" ? { url: options } : only(options, CLIENT);
    this.#transport = new Transport(settings);
    this.#timeoutMs = settings.timeoutMs ?? CHECK_TIMEOUT_MS;
    this.#onUnavailable = outageChoice(settings.onUnavailable ?? "throw");
    const { proxyRetries, keepDenials } = settings;
    this.#identityState = { proxyRetries: Boolean(proxyRetries), keepDenials: keepDenials ?? true, usesKeysUntil: 0 };
  }

  /** @type {Api.Client["check"]} */
  async check(policy, key, options = {}) {
    const [limit, others] = single(policy, key, options, CHECK);
    return this.checkAll([limit], others);
  }

  /** @type {Api.Client["checkAll"]} */
  async checkAll(limits, options = {}) {
    only(options, CHECK);
    const body = { limits: limits.map(limitBody), max_delay_ms: options.maxDelayMs, refundable: options.refundable };
    // An identity would keep a plain check from using leases, cached denials and early grants.
    const isPlain = !options.refundable && !Identity.isIn(options);
    const identity = isPlain ? undefined : new Identity(this.#identityState, options);
    return this.#decide({ route: "check", body, identity }, body.limits, options);
  }

  /** @type {Api.Client["peek"]} */
  async peek(policy, key, options = {}) {
    const [limit] = single(policy, key, options, PEEK);
    const body = { ...limitBody(limit), max_delay_ms: options.maxDelayMs };
    return this.#decide({ route: "peek", body, isReadOnly: true }, [limitBody(limit)], options);
  }

  /** @type {Api.Client["acquire"]} */
  async acquire(policy, key, options = {}) {
    const [limit, others] = single(policy, key, options, ACQUIRE);
    return this.acquireAll([limit], others);
  }

  /** @type {Api.Client["acquireAll"]} */
  async acquireAll(limits, options = {}) {
    const { waitMs = ACQUIRE_WAIT_MS } = only(options, ACQUIRE);
    const body = { limits: limits.map(limitBody), refundable: unlessFalse(Boolean(options.refundable || options.signal)) };
    /** @type {(leftMs: number) => Promise<Api.Decision>} */
    const charge = (leftMs) => {
      const call = { route: "check", body: { ...body, max_delay_ms: leftMs } };
      const identity = new Identity(this.#identityState, {});
      const timeoutMs = options.timeoutMs ?? Math.max(this.#timeoutMs, OPERATION_TIMEOUT_MS);
      return this.#decide({ ...call, identity }, body.limits, { ...options, timeoutMs, signal: undefined });
    };
    return this.#wait(limits, charge, { ...options, waitMs });
  }

  /** @type {Api.Client["reserve"]} */
  async reserve(policy, key, options = {}) {
    const [limit, others] = single(policy, key, options, RESERVE);
    return this.reserveAll([limit], others);
  }

  /** @type {Api.Client["reserveAll"]} */
  async reserveAll(limits, options = {}) {
    const { ttlMs, waitMs } = only(options, RESERVE);
    const body = { limits: limits.map(reservedBody), ttl_ms: ttlMs };
    if (waitMs === undefined) return decision(await this.#once("reserve", body, options));
    const charge = async () => decision(await this.#once("reserve", body, { ...options, signal: undefined }));
    if (Identity.isIn(options)) {
      throw new TypeError("a reservation with a requestId or an idempotencyKey cannot wait: a repeat may get its first denial");
    }
    return this.#wait(limits, charge, { ...options, waitMs, onUnavailable: "throw" });
  }

  /** @type {Api.Client["settle"]} */
  async settle(handle, actual, options = {}) {
    return (await this.settleOutcome(handle, actual, options)).changed;
  }

  /** @type {Api.Client["settleOutcome"]} */
  async settleOutcome(handle, actual, options = {}) {
    return camelCased(await this.#withHandle("settle", { handle, actual: amountsBody(actual) }, options));
  }

  /** @type {Api.Client["refund"]} */
  async refund(handle, options = {}) {
    return (await this.#withHandle("refund", { handle }, options)).changed;
  }

  /** @type {Api.Client["takePermit"]} */
  async takePermit(policy, key, options = {}) {
    const [limit] = single(policy, key, options, KEYED);
    return decision(await this.#once("permits/take", limitBody(limit), options));
  }

  /** @type {Api.Client["renewPermit"]} */
  async renewPermit(handle, options = {}) {
    const renewed = await this.#withHandle("permits/renew", { handle }, options);
    return renewed.held ? (renewed.handle ?? handle) : undefined;
  }

  /** @type {Api.Client["releasePermit"]} */
  async releasePermit(handle, options = {}) {
    return Boolean((await this.#withHandle("permits/release", { handle }, options)).released);
  }

  /** @type {Api.Client["adjust"]} */
  async adjust(policy, key, units, options = {}) {
    only(options, KEYED, ["windowMs"]);
    const body = { policy, key: keyText(key), units, window_ms: options.windowMs };
    const answer = await this.#once("adjust", body, options);
    return { ...camelCased(answer.body), ...replayMark(answer.headers) };
  }

  /**
   * Gives one unit back at most once. Unlike `adjust`, it stores no answer, so any rate of these takes no memory.
   * @param {string} policy
   * @param {string} key
   * @returns {Promise<void>}
   */
  async [GIVE_BACK](policy, key) {
    await this.#operate({ route: "adjust", body: { policy, key, units: -1 } }, {});
  }

  /** @type {Api.Client["block"]} */
  async block(policy, key, durationMs, options = {}) {
    const body = { policy, key: keyText(key), duration_ms: Math.ceil(durationMs) };
    return (await this.#operate({ route: "block", body, isRepeatable: true }, only(options, CALL))).body.blocked_for_ms;
  }

  /** @type {Api.Client["reset"]} */
  async reset(policy, key, options = {}) {
    return (await this.resetOutcome(policy, key, options)).hadState;
  }

  /** @type {Api.Client["resetOutcome"]} */
  async resetOutcome(policy, key, options = {}) {
    only(options, CALL);
    const answer = await this.#operate({ route: "reset", body: { policy, key: keyText(key) } }, options);
    return { hadState: false, ...camelCased(answer.body) };
  }

  /** @type {Api.Client["assignPlan"]} */
  async assignPlan(key, plan, options = {}) {
    const { anchor } = only(options, CHANGE, ["anchor"]);
    return this.#changePlan("plans/assign", { key: keyText(key), plan, anchor }, options);
  }

  /** @type {Api.Client["unassignPlan"]} */
  async unassignPlan(key, options = {}) {
    return this.#changePlan("plans/unassign", { key: keyText(key) }, only(options, CHANGE));
  }

  /** @type {Api.Client["unschedulePlan"]} */
  async unschedulePlan(key, options = {}) {
    return this.#changePlan("plans/unschedule", { key: keyText(key) }, only(options, UNSCHEDULE));
  }

  /** @type {Api.Client["planMembers"]} */
  planMembers(plan, options = {}) {
    const upcoming = unlessFalse(only(options, CALL, ["upcoming"]).upcoming);
    return listing(
      (page) => this.#read("plans/members", { plan, upcoming, page }, options),
      (body) => rows(body, "members").map(withScheduled),
    );
  }

  /** @type {Api.Client["usage"]} */
  async usage(policy, key, options = {}) {
    return usageRows(await this.#read("usage/get", { policy, key: keyText(key) }, only(options, CALL)));
  }

  /** @type {Api.Client["listUsage"]} */
  listUsage(policy, options = {}) {
    const { ended, overPercent, plan } = only(options, CALL, ["ended", "overPercent", "plan"]);
    const query = { policy, ended, over_percent: overPercent, plan };
    return listing((page) => this.#read("usage/list", { ...query, page }, options), usageRows);
  }

  /**
   * @param {string} route
   * @param {object} target
   * @param {Api.ChangeOptions} options
   * @returns {Promise<Api.PlanChangeResult>}
   */
  async #changePlan(route, target, options) {
    const body = { ...target, at: options.at, end_period: unlessFalse(options.endPeriod), as_of: options.asOf };
    const idempotencyKey = options.idempotencyKey ?? crypto.randomUUID();
    const answer = await this.#once(route, body, { ...options, idempotencyKey });
    return { ignored: false, warnings: [], ...withScheduled(answer.body) };
  }

  /**
   * @param {string} route
   * @param {object} body
   * @param {Api.CallOptions} options
   * @returns {Promise<Record<string, any>>}
   */
  async #read(route, body, options) {
    return (await this.#operate({ route, body, isReadOnly: true }, options)).body;
  }

  /**
   * @param {readonly Api.ReservedLimit[]} limits
   * @param {(leftMs: number) => Promise<Api.Decision>} charge It ignores the signal, so that its grant can be refunded.
   * @param {Api.AcquireOptions & { waitMs: number }} options
   * @returns {Promise<Api.Decision>}
   */
  async #wait(limits, charge, options) {
    const { waitMs, signal } = options;
    const peeked = limits.map((one) => ({ ...reservedBody(one), fixed: undefined }));
    /** @type {(leftMs: number) => Promise<Api.Decision>} */
    const peek = (leftMs) => {
      const call = { route: "peek", body: { limits: peeked, max_delay_ms: leftMs }, isReadOnly: true };
      return this.#decide(call, peeked, options);
    };
    const { delayMs, ...result } = await this.#waiters.run({ limits, waitMs, signal, peek, charge });
    if (delayMs && !signal?.aborted) await sleep(delayMs, signal);
    // The caller asked to stop, so a failed refund is not its error.
    if (signal?.aborted && result.handle) await this.refund(result.handle).catch(() => {});
    signal?.throwIfAborted();
    return result;
  }

  /**
   * @param {Omit<Call, "timeoutMs">} call
   * @param {object[]} limits
   * @param {Api.PeekOptions} options
   * @returns {Promise<Api.Decision>}
   */
  async #decide(call, limits, { timeoutMs = this.#timeoutMs, onUnavailable = this.#onUnavailable, signal }) {
    const choice = outageChoice(onUnavailable);
    const send = () => this.#transport.send({ ...call, timeoutMs, signal });
    const peek = { route: "peek", body: { limits }, isReadOnly: true, isProbe: true, timeoutMs: this.#timeoutMs };
    const probe = () => this.#transport.send(peek);
    try {
      signal?.throwIfAborted();
      if (timeoutMs > this.#timeoutMs) return decision(await send());
      return decision(await this.#transport.breaker.run(send, probe, timeoutMs === this.#timeoutMs));
    } catch (error) {
      if (error instanceof QuorateError) call.identity?.coverEarlierAttempts(error);
      if (choice === "throw" || !(error instanceof QuorateError && error.isUnavailable)) throw error;
      return outageDecision(choice === "allow", error);
    }
  }

  /**
   * @param {Omit<Call, "timeoutMs">} call
   * @param {Api.CallOptions} options
   * @returns {Promise<Answer>}
   */
  #operate(call, { timeoutMs = Math.max(this.#timeoutMs, OPERATION_TIMEOUT_MS), signal }) {
    return this.#transport.send({ ...call, timeoutMs, signal });
  }

  /**
   * @param {string} route
   * @param {object} body
   * @param {Api.KeyedOptions} options
   * @returns {Promise<Answer>}
   */
  #once(route, body, options) {
    return this.#operate({ route, body, identity: new Identity(this.#identityState, options) }, options);
  }

  /**
   * @param {string} route
   * @param {{ handle: string, actual?: unknown }} body
   * @param {Api.CallOptions} options
   * @returns {Promise<Record<string, any>>}
   */
  async #withHandle(route, body, options) {
    if (typeof body.handle !== "string") throw new TypeError("there is no handle; a denied call has none, and a check only if it is refundable");
    return (await this.#operate({ route, body, isRepeatable: true }, only(options, CALL))).body;
  }
}

module.exports = { Client, GIVE_BACK };
