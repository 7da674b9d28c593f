// The calls of the HTTP API. `types.d.ts` documents them.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Charge } from "./charge.js" */
/** @import { Answer, Call } from "./transport.js" */

const { amountsBody, blockDuration, keyText, limitBody, lotId, overrideBody, reservedBody, single } = require("./bodies.js");
const { chargeName, earlierGrants, giveUpBody, keptCharges, lacksGiveUps, mayBeOutage, refundBody, servedReplays } = require("./charge.js");
const { Decider } = require("./decider.js");
const { QuorateError } = require("./error.js");
const { Identity } = require("./identity.js");
const { listing, rows } = require("./listing.js");
const { Observer } = require("./observer.js");
const { ACQUIRE, CALL, CHANGE, CHECK, CLIENT, KEYED, NAMED, OVERRIDE, PEEK, RESERVE, UNSCHEDULE, flag, only } = require("./options.js");
const { Permits } = require("./permits.js");
const { PolicyProbe } = require("./policy-probe.js");
const { camelCased, decision, explanation, replayMark, usageRows, withScheduled } = require("./results.js");
const { Returns } = require("./returns.js");
const { stateBody, syncLatest } = require("./sync.js");
const { within } = require("./time.js");
const { Transport } = require("./transport.js");
const { Slots } = require("./waiting/slots.js");
const { RESERVATION_TTL_MS, Wait } = require("./waiting/wait.js");
const { Waiters } = require("./waiting/waiters.js");

/** In a long outage, the calls of these routes fail at once. A settlement or a renewal waits, because its handle expires. */
const FAILING_FAST = ["adjust", "reserve", "permits/take", "permits/release", "refund", "give-up"];
/** These go on in the background then. */
const FINISHED_LATER = ["permits/release", "refund"];
/** Names a method that only the store may call. */
const ADJUST_UNSTORED = Symbol("adjustUnstored");
/** Names a method that only the middleware may call. */
const ABANDON = Symbol("abandon");
/** Names a member that only the middleware may use. */
const INTERNALS = Symbol("internals");

/**
 * @typedef {object} Internals
 * @property {Transport["policies"]} policies
 * @property {PolicyProbe} probe
 * @property {(limits: Api.Limit[]) => Promise<Api.Decision>} peek It is no decision that `onDecision` sees.
 * @property {Permits} permits
 * @property {Returns} returns
 * @property {Set<{ giveBack(): unknown }>} unfinished The billed requests that have no response yet.
 */

/** @implements {Api.Client} */
class Client {
  #transport;
  #decider;
  #observer;
  /** @type {Internals} */
  #internals;
  #waiters = new Waiters();
  #slots = new Slots();

  /** @param {Api.ClientOptions | string} [options] */
  constructor(options = {}) {
    const settings = typeof options === "string" ? { url: options } : only(options, CLIENT);
    this.#transport = new Transport(settings);
    this.#decider = new Decider(this.#transport, settings);
    this.#observer = new Observer(settings);
    /** @type {import("./permits.js").Take} */
    const take = (limits, timeoutMs) => this.#take("permits/take", { limits: limits.map(limitBody) }, { timeoutMs });
    const transport = this.#transport;
    const returns = new Returns(transport.breaker);
    const permits = new Permits({ client: this, transport, decider: this.#decider, observer: this.#observer, returns, take });
    /** @type {Internals["peek"]} */
    const peek = (limits) => {
      const bodies = limits.map((limit) => limitBody(limit));
      return this.#decider.decide({ route: "peek", body: { limits: bodies }, isReadOnly: true }, bodies, {});
    };
    this.#internals = { policies: transport.policies, probe: new PolicyProbe(transport), peek, permits, returns, unfinished: new Set() };
  }

  get [INTERNALS]() {
    return this.#internals;
  }

  /** @type {Api.Client["close"]} */
  async close() {
    const { unfinished, returns } = this.#internals;
    for (const request of unfinished) request.giveBack();
    await within(returns.all(), this.#transport.operationTimeoutMs);
  }

  /** @type {Api.Client["keepCharge"]} */
  keepCharge(grant) {
    if (typeof grant?.allowed !== "boolean") throw new TypeError("keepCharge needs the decision that the middleware has given the handler");
    keptCharges.add(grant);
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
    return this.#observer.watch("check", limits, this.#decider.check(body, options));
  }

  /** @type {Api.Client["peek"]} */
  async peek(policy, key, options = {}) {
    const [limit] = single(policy, key, options, PEEK);
    const body = { ...limitBody(limit), max_delay_ms: options.maxDelayMs };
    const result = this.#decider.decide({ route: "peek", body, isReadOnly: true }, [limitBody(limit)], options);
    return this.#observer.watch("peek", [limit], result);
  }

  /** @type {Api.Client["acquire"]} */
  async acquire(policy, key, options = {}) {
    const [limit, others] = single(policy, key, options, ACQUIRE);
    return this.acquireAll([limit], others);
  }

  /** @type {Api.Client["acquireAll"]} */
  async acquireAll(limits, options = {}) {
    return this.#observer.watch("acquire", limits, this.#wait("check", limits, only(options, ACQUIRE)));
  }

  /** @type {Api.Client["reserve"]} */
  async reserve(policy, key, options = {}) {
    const [limit, others] = single(policy, key, options, RESERVE);
    return this.reserveAll([limit], others);
  }

  /** @type {Api.Client["reserveAll"]} */
  async reserveAll(limits, options = {}) {
    const { ttlMs, waitMs } = only(options, RESERVE);
    let pending;
    if (waitMs === undefined) {
      pending = this.#take("reserve", { limits: limits.map(reservedBody), ttl_ms: ttlMs }, options);
    } else if (Identity.isIn(options) && !(flag(options, "waitWithId", false) && options.requestId !== undefined)) {
      throw new TypeError("a reservation with a requestId needs waitWithId: true in order to wait; it cannot wait with an idempotencyKey");
    } else {
      pending = this.#wait("reserve", limits, { ...options, onUnavailable: "throw" });
    }
    const result = await this.#observer.watch("reserve", limits, pending);
    this.#waiters.holds.open(limits, result, ttlMs ?? RESERVATION_TTL_MS);
    return result;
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
  async refund(grant, options = {}) {
    if (typeof grant !== "object" || grant === null) return (await this.#withHandle("refund", { handle: grant }, options)).changed;
    if (grant.handle) return this.refund(grant.handle, options);
    only(options, CALL);
    if (grant.allowed === false) return 0;
    const charge = this.#decider.charges.get(grant);
    if (charge?.isMiddleware && !servedReplays.has(grant)) {
      const twin = earlierGrants.get(grant)?.findLast((one) => {
        const earlier = this.#decider.charges.get(one);
        return earlier && chargeName(earlier) === chargeName(charge);
      });
      const [changed, byTwin] = await Promise.all([this.#giveUp(charge, grant, options), twin ? this.refund(twin, options) : 0]);
      if (changed !== undefined) return Math.max(changed, byTwin);
      // A refund would end the grant of the request that was served before.
      if (grant.replayed) return byTwin;
    }
    const body = charge && refundBody(charge);
    if (!body) throw new TypeError("there is no handle, and this client has not returned the decision for a call with a requestId");
    try {
      return (await this.#complete("refund", body, options)).changed;
    } catch (error) {
      // The cluster has no record of a fallback's grant, unless the check arrived late.
      if (grant.degraded && error instanceof QuorateError && error.code === "handle_expired") return 0;
      throw error;
    }
  }

  /**
   * @param {Charge} charge
   * @param {Api.Decision} grant
   * @param {Api.CallOptions} options
   * @returns {Promise<number | undefined>} The number of limits that changed, unless only a refund can undo the charge.
   */
  async #giveUp(charge, grant, options) {
    if (charge.identity.numberTookEffect === false) return undefined;
    try {
      const { changed } = await this.#complete("give-up", giveUpBody(charge), options);
      this.#decider.refunds.route.reset();
      return changed;
    } catch (error) {
      if (lacksGiveUps(error)) return undefined;
      // A handler cannot wait out an outage.
      if (options.signal?.aborted || mayBeOutage(error)) void this[ABANDON](grant);
      throw error;
    }
  }

  /**
   * Undoes the check of `grant` in the background, if it has an identity.
   * @param {Api.Decision} grant It will not be served.
   * @returns {Promise<void> | undefined} Undefined without an identity. It never rejects.
   */
  [ABANDON](grant) {
    const charge = this.#decider.charges.get(grant);
    if (!charge || charge.identity.isDropped) return undefined;
    return this.#decider.refunds.undo(charge, grant.degraded ? undefined : grant);
  }

  /** @type {Api.Client["takePermit"]} */
  async takePermit(policy, key, options = {}) {
    const [limit] = single(policy, key, options, KEYED);
    return this.#observer.watch("takePermit", [limit], this.#take("permits/take", limitBody(limit), options));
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
   * Adjusts a key at most once. Unlike `adjust`, it stores no answer, so any rate of these takes no memory.
   * @param {string} policy
   * @param {string} key
   * @param {number} units
   * @param {number} [windowMs]
   * @returns {ReturnType<Api.Client["adjust"]>}
   */
  async [ADJUST_UNSTORED](policy, key, units, windowMs) {
    return camelCased((await this.#operate({ route: "adjust", body: { policy, key, units, window_ms: windowMs } }, {})).body);
  }

  /** @type {Api.Client["block"]} */
  async block(policy, key, durationMs, options = {}) {
    const body = { policy, key: keyText(key), duration_ms: blockDuration(durationMs) };
    return (await this.#operate({ route: "block", body, isRepeatable: true }, only(options, CALL))).body.blocked_for_ms;
  }

  /** @type {Api.Client["unblock"]} */
  async unblock(policy, key, options = {}) {
    return camelCased(await this.#changeKey("unblock", { policy, key: keyText(key) }, only(options, NAMED)));
  }

  /** @type {Api.Client["explain"]} */
  async explain(key, options = {}) {
    const { policy } = only(options, ["policy"], CALL);
    return explanation(await this.#read("explain", { key: keyText(key), policy }, options));
  }

  /** @type {Api.Client["erase"]} */
  async erase(key, options = {}) {
    const { force, dryRun } = only(options, ["force", "dryRun"], NAMED);
    const body = await this.#changeKey("erase", { key: keyText(key), force, dry_run: dryRun }, options);
    return { ...camelCased(body), policies: rows(body, "policies").map(camelCased) };
  }

  /** @type {Api.Client["setOverride"]} */
  async setOverride(policy, key, options) {
    const change = { policy, key: keyText(key), ...overrideBody(only(options, OVERRIDE, NAMED)) };
    return { warnings: [], ...camelCased(await this.#changeKey("overrides/set", change, options)) };
  }

  /** @type {Api.Client["removeOverride"]} */
  async removeOverride(policy, key, options = {}) {
    return camelCased(await this.#changeKey("overrides/remove", { policy, key: keyText(key) }, only(options, NAMED)));
  }

  /** @type {Api.Client["overrides"]} */
  overrides(policy, options = {}) {
    only(options, CALL);
    return listing(
      (page) => this.#read("overrides/list", { policy, page }, options),
      (body) => rows(body, "overrides").map(camelCased),
    );
  }

  /** @type {Api.Client["reset"]} */
  async reset(policy, key, options = {}) {
    return (await this.resetOutcome(policy, key, options)).hadState;
  }

  /** @type {Api.Client["resetOutcome"]} */
  async resetOutcome(policy, key, options = {}) {
    const { force } = only(options, ["force"], CALL);
    const answer = await this.#operate({ route: "reset", body: { policy, key: keyText(key), force } }, options);
    return camelCased(answer.body);
  }

  /** @type {Api.Client["planRevision"]} */
  async planRevision(key, options = {}) {
    const { revision } = await this.#read("plans/revision", { key: keyText(key) }, only(options, CALL));
    // A sync without a revision would always apply.
    if (typeof revision === "string") return revision;
    throw new QuorateError("protocol", "the answer has no revision; check the gateway's URL");
  }

  /** @type {Api.Client["syncPlan"]} */
  async syncPlan(key, state, options = {}) {
    if (typeof state !== "function") {
      const { revision, dryRun } = only(options, ["revision", "dryRun"], NAMED);
      return this.#changePlan("plans/sync", { key: keyText(key), ...stateBody(state), revision, dry_run: dryRun }, options);
    }
    const { dryRun, ...call } = only(options, ["dryRun"], CALL);
    return syncLatest(
      () => this.planRevision(key, call),
      state,
      (latest, revision) => this.syncPlan(key, latest, { ...call, dryRun, revision }),
      call.signal,
    );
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
    const { upcoming } = only(options, CALL, ["upcoming"]);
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

  /** @type {Api.Client["addCredits"]} */
  async addCredits(policy, key, units, options) {
    const id = lotId(options);
    const { expires } = only(options, ["id", "expires"], CALL);
    const result = await this.#changeCredits("credits/add", { policy, key: keyText(key), id, units, expires }, options);
    this.#waiters.forgetDenials(key);
    return result;
  }

  /** @type {Api.Client["voidCredits"]} */
  async voidCredits(policy, key, options) {
    const id = lotId(options);
    const { units } = only(options, ["id", "units"], CALL);
    // JSON would drop an amount that is missing by mistake, and so void the whole lot.
    if ("units" in options && !Number.isSafeInteger(units)) {
      const given = typeof units === "number" || units === undefined || units === null ? units : `of type ${typeof units}`;
      throw new TypeError(`units must be a whole number, but is ${given}; leave it out to void the whole lot`);
    }
    return this.#changeCredits("credits/void", { policy, key: keyText(key), id, units }, options);
  }

  /** @type {Api.Client["credits"]} */
  async credits(policy, key, options = {}) {
    return withLots(await this.#read("credits/get", { policy, key: keyText(key) }, only(options, CALL)));
  }

  /** @type {Api.Client["listCredits"]} */
  listCredits(policy, options = {}) {
    const { below, lots } = only(options, CALL, ["below", "lots"]);
    return listing(
      (page) => this.#read("credits/list", { policy, below, lots, page }, options),
      (body) => rows(body, "balances").map(lots ? withLots : camelCased),
    );
  }

  /**
   * @param {string} route
   * @param {object} change Its lot's ID makes it safe to repeat.
   * @param {Api.CallOptions} options
   * @returns {Promise<Api.Credited>}
   */
  async #changeCredits(route, change, options) {
    const { body } = await this.#operate({ route, body: change, isRepeatable: true }, options);
    if (typeof body.balance === "number") return camelCased(body);
    throw new QuorateError("protocol", "the answer has no balance; check the gateway's URL", { mayHaveCharged: true });
  }

  /**
   * @param {string} route
   * @param {{ key: string } & Record<string, unknown>} target
   * @param {Api.ChangeOptions} options
   * @returns {Promise<Api.PlanChangeResult>}
   */
  async #changePlan(route, target, options) {
    const body = { ...target, at: options.at, end_period: options.endPeriod, as_of: options.asOf };
    return { ignored: false, warnings: [], ...withScheduled(await this.#changeKey(route, body, options)) };
  }

  /**
   * Sends a change whose attempts share an idempotency key, so that a delayed one cannot undo a later change.
   * @param {string} route
   * @param {{ key: string } & Record<string, unknown>} change
   * @param {Api.NamedChangeOptions} options
   * @returns {Promise<Record<string, any>>}
   */
  async #changeKey(route, change, options) {
    if (change.dry_run === true) return this.#read(route, change, options);
    const idempotencyKey = options.idempotencyKey ?? crypto.randomUUID();
    const { body } = await this.#once(route, change, { ...options, idempotencyKey });
    this.#waiters.forgetDenials(change.key);
    return body;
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
   * @param {"check" | "reserve"} route
   * @param {readonly Api.ReservedLimit[]} limits
   * @param {Api.AcquireOptions & Api.ReserveOptions} options
   * @returns {Promise<Api.Decision>}
   */
  #wait(route, limits, options) {
    return new Wait({ decider: this.#decider, slots: this.#slots }, route, limits, options).run(this.#waiters);
  }

  /**
   * @param {Omit<Call, "timeoutMs">} call
   * @param {Api.CallOptions} options
   * @returns {Promise<Answer>}
   */
  async #operate(call, { timeoutMs, signal }) {
    if (this.#transport.breaker.isLongOutage && timeoutMs === undefined && FAILING_FAST.includes(call.route)) {
      const refusal = await this.#transport.refusal(call);
      signal?.throwIfAborted();
      if (refusal) throw FINISHED_LATER.includes(call.route) ? this.#finishLater(call, refusal) : refusal;
    }
    return this.#transport.send({ ...call, timeoutMs: timeoutMs === undefined ? this.#transport.operationTimeoutMs : timeoutMs, signal });
  }

  /**
   * Sends `call` in the background, and returns the error that tells its caller so.
   * @param {Omit<Call, "timeoutMs"> & { body: { handle?: string } }} call
   * @param {QuorateError} refusal
   * @returns {QuorateError}
   */
  #finishLater(call, refusal) {
    const { handle } = call.body;
    void this.#decider.refunds.sendInBackground(call).then((answer) => answer && handle && this.#waiters.holds.close(handle));
    return new QuorateError(refusal.code, `${refusal.message}; this one goes on in the background`, { mayHaveCharged: true, cause: refusal.cause });
  }

  /**
   * @param {string} route
   * @param {object} body
   * @param {Api.KeyedOptions} options
   * @returns {Promise<Answer>}
   */
  #once(route, body, options) {
    return this.#operate({ route, body, identity: this.#decider.identity(options) }, options);
  }

  /**
   * Takes a reservation or a permit. If that fails, it gives back a grant under a generated ID, which nobody else can.
   * @param {"reserve" | "permits/take"} route
   * @param {object} body
   * @param {Api.KeyedOptions} options
   * @returns {Promise<Api.Decision>}
   */
  async #take(route, body, options) {
    const charge = { route, body, identity: this.#decider.identity(options) };
    try {
      return decision(await this.#operate(charge, options));
    } catch (error) {
      const isInDoubt = charge.identity.mayHaveCharged || (error instanceof QuorateError && error.mayHaveCharged);
      if (isInDoubt && charge.identity.isGenerated) void this.#decider.refunds.undo(charge);
      throw error;
    }
  }

  /**
   * @param {string} route
   * @param {{ handle: string, actual?: unknown }} body
   * @param {Api.CallOptions} options
   * @returns {Promise<Record<string, any>>}
   */
  async #withHandle(route, body, options) {
    if (typeof body.handle !== "string") throw new TypeError("there is no handle; a denied call has none, and a check only if it is refundable");
    return this.#complete(route, body, only(options, CALL));
  }

  /**
   * Sends a correction. Once it has started, the signal ends only the caller's wait for it.
   * @param {string} route
   * @param {{ handle?: string }} body
   * @param {Api.CallOptions} options
   * @returns {Promise<Record<string, any>>}
   */
  async #complete(route, body, { timeoutMs, signal }) {
    signal?.throwIfAborted();
    const sent = this.#operate({ route, body, isRepeatable: true, isUrgent: true }, { timeoutMs }).then((answer) => {
      if (body.handle) this.#waiters.holds.close(body.handle);
      return answer.body;
    });
    const result = await (signal ? within(sent, Infinity, signal) : sent);
    if (!result) throw signal?.reason;
    return result;
  }
}

module.exports = { Client, ABANDON, ADJUST_UNSTORED, INTERNALS };

/**
 * @param {any} body A key's balance and lots, as the gateway sends them.
 * @returns {Api.KeyCredits}
 */
function withLots(body) {
  return { ...camelCased(body), lots: rows(body, "lots").map(camelCased) };
}
