// Decides whether an HTTP request of any framework may proceed, by a guard or by another limiter.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Permit } from "./permits.js" */
/** @import { LimiterClient, Outcome } from "./request-check.js" */
/** @import { Visit } from "./visits.js" */

const { INTERNALS } = require("./client.js");
const { Connection, nodeResponse } = require("./connection.js");
const { Ending, parseRefundOn } = require("./ending.js");
const { QuorateError, withStatus } = require("./error.js");
const { Followers } = require("./followers.js");
const { slotOf } = require("./guard-slots.js");
const { stackedHeaders } = require("./headers.js");
const { isSameLimit } = require("./keys.js");
const { hasToken } = require("./late-keys.js");
const { flag, only } = require("./options.js");
const { orderId } = require("./order-id.js");
const { refusal } = require("./refusals.js");
const { checkRequest, hold } = require("./request-check.js");
const { RETURN_WAIT_MS } = require("./returns.js");
const { RULE, selector } = require("./rules.js");
const { Ticket } = require("./ticket.js");
const { sleep, within } = require("./time.js");
const { newVisit, visitOf } = require("./visits.js");
const { warn } = require("./warn.js");

/**
 * @typedef {object} Exchange
 * @property {any} request
 * @property {Api.HeaderSource} [response]
 * @property {boolean} [isWrapped] Whether the caller itself ends the ticket, the ending and the permit.
 * @property {any} [end] For a wrapped handler, it has the `once` and `statusCode` of a response.
 * @property {() => boolean} [isRouted] Returns whether a route has matched, if the framework shows that.
 */
/**
 * It must be passed to `mayStart`. It has a `permit` only if there is no response of Node to watch.
 * @typedef {Api.Admitted & { ending?: Ending, ticket?: Ticket, permit?: Permit, limits?: Api.Limit[] }} Admitted
 */
/** @typedef {Api.Rejected | Admitted} Admission */

const OPTIONS = ["client", "limits", "trustedProxies", "requestId", "requestTtlMs", "refundOn"];
const REFUND_IF_LATE = "middleware has no option refundIfLate; remove it, as a grant that arrives after the middleware has refused is always refunded";
const UNWATCHED =
  "refundOn and ifUnchecked need a second argument: the response of node:http or node:http2, Fastify's reply, " +
  "or a function that returns the Response; nothing was charged";
const TOO_LATE =
  "a request with a token had its user before the limiter with ifUnchecked, so wrong tokens may never reach that limiter; " +
  "put it before your authentication";

/** @type {(exchange: Exchange) => boolean} */
const isWatched = ({ response, isWrapped }) => isWrapped === true || nodeResponse(response) !== undefined;

/**
 * Returns the refusal for an error of a check, or throws it.
 * @param {unknown} error
 * @param {Api.Limit[]} limits
 * @returns {Api.Rejected}
 */
function refusalFor(error, limits) {
  if (!(error instanceof QuorateError)) throw error;
  if (error.code === "cost_above_max") return refusal("aboveMax", limits);
  if (error.isUnavailable || ["full", "queue_full"].includes(error.code)) return refusal("outage", limits);
  if (error.code === "idempotency_key_reused" && !("status" in error)) withStatus(error, 422);
  throw error;
}

/**
 * @param {Permit} permit
 * @param {unknown} request
 * @param {any} response That of `node:http` or `node:http2`.
 * @returns {void}
 */
function releaseAtEnd(permit, request, response) {
  const connection = new Connection(request, response);
  // A pipelined response that waits for its turn gets no event if the connection closes.
  const hasEnded = () => connection.isClosed || response.writableFinished === true;
  if (hasEnded()) return permit.release();
  permit.keep(hasEnded);
  response.once("finish", permit.release);
  connection.onClose(permit.release);
}

/**
 * Returns the function that checks a request's limits.
 * @template Request
 * @param {string} factory The public function to name in errors.
 * @param {Api.RequestLimiterOptions<Request> & Api.UncheckedOption} settings
 * @param {string[]} [otherOptions]
 * @returns {(exchange: Exchange) => Promise<Admission>}
 */
function admitter(factory, settings, otherOptions = []) {
  if (Object.hasOwn(settings ?? {}, "refundIfLate")) throw new TypeError(REFUND_IF_LATE);
  const { requestId, requestTtlMs } = only(settings, RULE, OPTIONS, otherOptions);
  /** @type {LimiterClient} */
  const client = settings.client;
  const select = selector(factory, settings);
  // One ID for all requests would serve all but the first for free.
  if (requestId !== undefined && typeof requestId !== "function") throw new TypeError("requestId must be a function of the request");
  if (requestTtlMs !== undefined && !requestId) throw new TypeError("requestTtlMs needs a requestId");
  const refundOn = parseRefundOn(settings);
  const isGuard = flag(settings, "ifUnchecked", false);
  // A repeat is not charged, so all guesses with one ID would count once.
  if (isGuard && requestId) throw new TypeError("ifUnchecked excludes requestId; give that to the limiter after authentication");
  if (isGuard && refundOn) throw new TypeError("ifUnchecked excludes refundOn; give that to the limiter after authentication");
  /** Whether a token has reached the guard without its user, which shows that wrong ones do. */
  let precedesRefusals = false;
  const followers = new Followers();
  const listed = (settings.limits ?? []).flatMap(({ policy }) => (typeof policy === "string" ? { policy } : []));
  /** Whether the limiter is known to have a billed limit. If so, `refundOn` refunds no others, even for a request that skips it. */
  let hasBilled = false;

  /**
   * @param {Exchange} exchange
   * @param {Visit} visit
   * @param {Api.Limit[]} limits
   * @param {Outcome} outcome
   * @returns {Admission}
   */
  function admissionOf(exchange, visit, limits, { decision, permit, refundable }) {
    const { request, response } = exchange;
    const headers = stackedHeaders(decision, response);
    if (!decision.allowed) return { ...refusal(decision.problem ?? "outage", limits, headers), decision };
    /** @type {Admitted} */
    const admitted = { allowed: true, headers, decision, limits };
    if (permit && nodeResponse(response)) releaseAtEnd(permit, request, nodeResponse(response));
    else admitted.permit = permit;
    if (refundable) {
      const terms = { client, refundOn: hasBilled && !refundable.isBilled ? undefined : refundOn, ...refundable, isWatched: isWatched(exchange) };
      const ending = new Ending(terms, decision, exchange);
      if (decision.replayed) for (const earlier of visit.endings) ending.follow(earlier);
      visit.endings.push(ending);
      admitted.ending = ending;
    }
    return admitted;
  }

  /**
   * @param {import("./guard-slots.js").Slot} slot
   * @param {Api.Limit[]} limits
   * @param {boolean} mayDefer
   * @returns {Promise<Outcome | undefined>} Undefined if the request is deferred, and otherwise its check.
   */
  async function enter(slot, limits, mayDefer) {
    const internals = client[INTERNALS];
    const turn = mayDefer && internals ? await slot.enter(limits, () => internals.peek(limits), () => hold(client, limits)) : undefined;
    if (turn === "deferred") return undefined;
    return turn ?? checkRequest(client, { limits, guardLimits: limits, mayUndo: true, onDecision: (decision) => slot.record(limits, decision) });
  }

  /**
   * Gives a request its ticket.
   * @param {Exchange} exchange
   * @param {Visit} visit
   * @param {Api.Limit[]} selected
   * @returns {Promise<Admission>}
   */
  async function guard(exchange, visit, selected) {
    const { request } = exchange;
    if (!precedesRefusals && hasToken(request)) {
      if (request.user || request.auth) warn(client, "after authentication", TOO_LATE);
      else precedesRefusals = true;
    }
    const seen = visit.seen.flatMap((one) => (one.client === client ? one.limits : []));
    const limits = seen.length === 0 ? selected : selected.filter((limit) => !seen.some((one) => isSameLimit(one, limit)));
    /** @type {Admission} */
    let admission = { allowed: true, headers: {} };
    if (limits.length === 0) return admission;
    const slot = slotOf(client, limits);
    const { policies, probe } = client[INTERNALS] ?? {};
    await probe?.learn(limits);
    // Nothing would release a permit that is taken late.
    const mayDefer = !policies || limits.every(({ policy }) => policies.has(policy) && !policies.hasPermits(policy));
    let outcome;
    if (!(mayDefer && slot.tryDefer())) {
      try {
        outcome = await enter(slot, limits, mayDefer);
      } catch (error) {
        return refusalFor(error, limits);
      }
    }
    if (outcome) admission = admissionOf(exchange, visit, limits, outcome);
    if (!admission.allowed) return admission;
    const { undo, keep } = outcome ?? {};
    const endCharge = outcome && (async (/** @type {boolean} */ isCharged) => (isCharged ? keep?.() : undo?.()));
    const ticket = new Ticket(client, request, limits, slot, endCharge);
    visit.tickets.push(ticket);
    if (!exchange.isWrapped) ticket.watch(nodeResponse(exchange.response));
    return { ...admission, ticket };
  }

  /**
   * Checks a request, together with the tickets of its guards.
   * @param {Exchange} exchange
   * @param {Visit} visit
   * @param {Api.Limit[]} selected
   * @returns {Promise<Admission>}
   */
  async function limitRequest(exchange, visit, selected) {
    const bound = requestId ? await orderId(exchange.request, await requestId(exchange.request)) : {};
    if (bound.isTooLarge) return refusal("tooLarge", selected);
    const order = bound.requestId === undefined ? undefined : { requestId: bound.requestId, requestTtlMs };
    await client[INTERNALS]?.probe.learn(selected);
    if (refundOn) hasBilled ||= [listed, selected].some((limits) => client[INTERNALS]?.policies.isBilled(limits));

    visit.tickets = visit.tickets.filter((ticket) => !ticket.isSettled);
    const all = visit.tickets.filter((ticket) => ticket.client === client);
    // The request has been charged, and answered as after a timeout. Its handler must not run without these limits.
    if (all.some((ticket) => ticket.isClosed)) return refusal("ended", selected);
    let limits = selected;
    const tickets = all.filter((ticket) => {
      const joined = ticket.takeOver(followers, limits);
      limits = joined ?? limits;
      return joined !== undefined;
    });
    if (limits.length === 0) {
      for (const ticket of all) ticket.pass(followers);
      return { allowed: true, headers: {} };
    }
    const guardLimits = limits.filter((limit) => tickets.some((ticket) => ticket.limits.some((own) => isSameLimit(own, limit))));
    /** @type {(decision: Api.Decision) => void} */
    const onDecision = (decision) => tickets.forEach((ticket) => ticket.record(decision));

    let outcome;
    try {
      outcome = await checkRequest(client, { limits, guardLimits, order, refundsByStatus: refundOn !== undefined, onDecision });
      if (order) outcome.decision.requestId = order.requestId;
      return admissionOf(exchange, visit, limits, outcome);
    } catch (error) {
      return refusalFor(error, limits);
    } finally {
      const decision = outcome?.decision;
      if (decision?.allowed) for (const ticket of all) ticket.pass(followers);
      else await Promise.all(all.map((ticket) => ticket.cancel(decision !== undefined)));
    }
  }

  return async (exchange) => {
    if ((refundOn || isGuard) && !isWatched(exchange)) throw new TypeError(UNWATCHED);
    const { request, response } = exchange;
    // Without a response, one object may stand for many requests.
    const visit = isWatched(exchange) || visitOf(request).tickets.length > 0 ? visitOf(request) : newVisit();
    /** @type {Admission | undefined} */
    let admission;
    try {
      // A guard comes before authentication, so its keys are rightly missing.
      const limits = await select(request, isGuard ? undefined : (exchange.end ?? response));
      if (!Array.isArray(limits)) return limits;
      if (limits.length === 0) return (admission = { allowed: true, headers: {} });
      admission = await (isGuard ? guard : limitRequest)(exchange, visit, limits);
      visit.seen.push({ client, limits });
      return admission;
    } finally {
      if (!admission?.allowed && visit.endings.length > 0) await within(Promise.all(visit.endings.map((one) => one.refuse())), RETURN_WAIT_MS);
    }
  };
}

/**
 * Returns whether the customer still waits for a response. If not, every limiter that the request has passed gives its grant back.
 * @param {unknown} request
 * @param {Admitted} admitted
 * @returns {boolean}
 */
function isAwaited(request, { ending }) {
  if (!ending?.isTooLate) return true;
  void ending.giveBack();
  for (const earlier of visitOf(request).endings) void earlier.cancel();
  return false;
}

/**
 * Waits for the turn of a grant, and hands its request to the handler unless that has ended meanwhile.
 * @param {unknown} request
 * @param {Admitted} admitted
 * @returns {Promise<boolean>}
 */
async function mayStart(request, admitted) {
  const { ending, decision } = admitted;
  if (decision?.delayMs) await (ending ? ending.delay() : sleep(decision.delayMs));
  if (!isAwaited(request, admitted)) return false;
  ending?.start();
  return true;
}

/**
 * Checks a request, and returns an admission that has been passed to `mayStart`.
 * @param {(exchange: Exchange) => Promise<Admission>} admit
 * @param {Exchange} exchange
 * @returns {Promise<Admission>}
 */
async function admitAndStart(admit, exchange) {
  const admission = await admit(exchange);
  if (!admission.allowed || (await mayStart(exchange.request, admission))) return admission;
  admission.permit?.release();
  admission.ticket?.close();
  return refusal("ended", admission.limits ?? []);
}

module.exports = { admitAndStart, admitter, isAwaited, mayStart };
