// Decides whether an HTTP request of any framework may proceed, with the responses of the Rust client's tower layer.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { Ending, nodeResponse, parseRefundOn } = require("./ending.js");
const { QuorateError, withStatus } = require("./error.js");
const { stackedHeaders } = require("./headers.js");
const { addressKey, bounded, ifShort, sentRequestId } = require("./keys.js");
const { LateKeys } = require("./late-keys.js");
const { FROM_MIDDLEWARE, REFUNDED_LATER, flag, only } = require("./options.js");
const { checkWithPermit, releaseAtEnd } = require("./request-permit.js");
const { sleep } = require("./time.js");
const { visitOf } = require("./visits.js");
const { warn } = require("./warn.js");

/** @typedef {Record<string, unknown>} Problem */
/** @typedef {Api.Rejected | (Api.Admitted & { ending?: Ending })} Admission Its `ending` must be passed to `mayStart`. */
/**
 * @template Request
 * @typedef {object} Admitter
 * @property {(request: Request, response?: Api.HeaderSource) => Promise<Api.Limit[] | Api.Rejected>} select
 *   Returns the limits that apply to a request.
 * @property {(request: Request, response: Api.HeaderSource | undefined, limits: Api.Limit[]) => Promise<Admission>} decide
 * @property {(request: Request, response?: Api.HeaderSource) => Promise<Admission>} admit
 *   Does both, and records that in the request's visit.
 * @property {boolean} choosesPolicy Whether a function chooses a policy.
 */

const RULE = ["policy", "key", "cost", "skip"];
const OPTIONS = ["client", "limits", "requestId", "requestTtlMs", "refundIfLate", "refundOn"];
const NO_ADDRESS =
  'requests without a client address get 400; on a Unix socket, set "trust proxy" to the number of proxies, ' +
  "and if the framework has no request.ip, pass a key function";
const NO_RESPONSE =
  "refundOn needs the response of node:http or node:http2, or Fastify's reply, as the second argument; " +
  "without one, call client.refund(admission.decision) yourself; nothing was charged";

/**
 * @param {Problem} problem
 * @param {Record<string, string>} [limitHeaders]
 * @returns {Api.Rejected}
 */
function rejected(problem, limitHeaders) {
  /** @type {Record<string, string>} */
  const headers = { ...limitHeaders, "content-type": "application/problem+json", "cache-control": "no-store" };
  if (problem.retry_after_seconds !== undefined) headers["retry-after"] = `${problem.retry_after_seconds}`;
  return { allowed: false, status: Number(problem.status), headers, body: JSON.stringify(problem) };
}

/** @type {Record<"noKey" | "aboveMax" | "outage" | "ended", (policies: string[]) => Problem>} */
const PROBLEMS = {
  noKey: (policies) => ({
    status: 400,
    title: "Bad Request",
    detail: "cannot check the rate limit: the request has no valid caller identity",
    policies,
  }),
  aboveMax: (policies) => ({
    status: 429,
    title: "Too Many Requests",
    detail: `this request costs more than the limit ${policies.join(" or ")} lets one request cost; waiting does not help`,
    policies,
  }),
  outage: (policies) => ({
    status: 503,
    title: "Service Unavailable",
    detail: "the rate limit for this request could not be checked; try again a little later",
    policies,
    retry_after_seconds: 1,
  }),
  ended: (policies) => ({
    status: 499,
    title: "Client Closed Request",
    detail: "the request was closed or answered before its handler could start",
    policies,
  }),
};

/**
 * Returns the response to an error that no handler of the framework can answer.
 * @param {Api.Limit[]} limits
 * @returns {Api.Rejected}
 */
function failure(limits) {
  const policies = limits.map((one) => one.policy);
  return rejected({ status: 500, title: "Internal Server Error", detail: "the rate limit for this request could not be checked", policies });
}

/**
 * Returns the limits of the middleware. Its own `key` and `cost` are their defaults.
 * @template Request
 * @param {string} factory
 * @param {Api.RequestLimiterOptions<Request>} settings
 * @returns {Api.MiddlewareLimit<Request>[]}
 */
function rulesOf(factory, { client, policy, limits, key, cost = 1 }) {
  if (policy && limits) throw new TypeError(`${factory} takes either policy or limits`);
  const rules = policy ? [{ policy }] : limits;
  if (!client || !Array.isArray(rules) || rules.length === 0 || !rules.every((rule) => only(rule, RULE).policy)) {
    throw new TypeError(`${factory} needs the options client and policy, or limits that each have a policy`);
  }
  return rules.map((rule) => ({ policy: rule.policy, key: rule.key ?? key, cost: rule.cost ?? cost, skip: rule.skip }));
}

/**
 * Returns the functions that check a request's limits. Their caller must wait for the `delayMs` of a grant.
 * @template Request
 * @param {string} factory The public function to name in errors.
 * @param {Api.RequestLimiterOptions<Request>} settings
 * @param {string[]} [otherOptions] The names of the options that the caller reads itself.
 * @returns {Admitter<Request>}
 */
function admitter(factory, settings, otherOptions = []) {
  const { client, skip, requestId, requestTtlMs } = only(settings, RULE, OPTIONS, otherOptions);
  const rules = rulesOf(factory, settings);
  if ([settings, ...rules].some((one) => one.skip !== undefined && typeof one.skip !== "function")) {
    throw new TypeError("skip must be a function of the request");
  }
  const refundIfLate = (settings.refundIfLate ?? "gateway") === "gateway" ? "gateway" : flag(settings, "refundIfLate", true);
  // One ID for all requests would serve all but the first for free.
  if (requestId !== undefined && typeof requestId !== "function") throw new TypeError("requestId must be a function of the request");
  if (requestTtlMs !== undefined && !requestId) throw new TypeError("requestTtlMs needs a requestId");
  const refundOn = parseRefundOn(settings);
  const terms = { client, refundOn, refundsIfLate: refundIfLate !== false };
  const lateKeys = new LateKeys(settings);

  /**
   * @param {Request} request
   * @returns {Promise<Api.CheckOptions>}
   */
  async function checkOptions(request) {
    /** @type {Api.CheckOptions & { [FROM_MIDDLEWARE]?: true, [REFUNDED_LATER]?: true }} */
    const options = { refundIfLate };
    const id = (await requestId?.(request)) ?? "";
    if (id !== "") {
      options.requestId = typeof id === "string" ? await sentRequestId(id) : id;
      options.requestTtlMs = requestTtlMs;
      options.chargeIfRefunded = true;
      options[FROM_MIDDLEWARE] = true;
    } else if (refundOn) {
      options[REFUNDED_LATER] = true;
    }
    return options;
  }

  /**
   * @param {Api.Limit[]} limits
   * @param {Api.CheckOptions} options
   * @returns {Promise<Api.Decision>}
   */
  function check(limits, options) {
    const [{ policy, key, cost }] = limits;
    return limits.length === 1 ? client.check(policy, key, { cost, ...options }) : client.checkAll(limits, options);
  }

  /** @type {Admitter<Request>["select"]} */
  async function select(request, response) {
    if (skip && (await skip(request))) {
      lateKeys.watch(request, response, rules, !settings.limits);
      return [];
    }
    const limits = [];
    /** @type {typeof rules | undefined} */
    let leftOut;
    for (const rule of rules) {
      const { policy, key, cost, skip: skipLimit } = rule;
      let name;
      if (!(skipLimit && (await skipLimit(request)))) name = typeof policy === "function" ? await policy(request) : policy;
      if (name === undefined) {
        if (key) (leftOut ??= []).push(rule);
        continue;
      }
      const caller = (key === undefined ? addressKey(/** @type {Api.AddressedRequest} */ (request)) : await key(request)) ?? "";
      if (caller === "") {
        // A caller that has hung up has no address either.
        if (!key && !(/** @type {any} */ (request)?.socket?.destroyed)) warn(client, "no address", NO_ADDRESS);
        return rejected(PROBLEMS.noKey([name]));
      }
      if (key) lateKeys.recordKey(rule);
      const units = typeof cost === "function" ? await cost(request) : cost;
      limits.push({ policy: name, key: typeof caller === "string" ? (ifShort(caller) ?? (await bounded(caller))) : caller, cost: units });
    }
    if (leftOut) lateKeys.watch(request, response, leftOut, true);
    return limits;
  }

  /** @type {Admitter<Request>["decide"]} */
  async function decide(request, response, limits) {
    const names = limits.map((one) => one.policy);
    /** @type {Api.CheckOptions} */
    let options;
    let decision;
    let permit;
    try {
      options = requestId || refundOn ? await checkOptions(request) : { refundIfLate };
      ({ decision, permit } = await checkWithPermit(client, limits, (others) => check(others, options)));
    } catch (error) {
      if (!(error instanceof QuorateError)) throw error;
      if (error.code === "cost_above_max") return rejected(PROBLEMS.aboveMax(names));
      if (error.isUnavailable || ["full", "queue_full"].includes(error.code)) return rejected(PROBLEMS.outage(names));
      if (error.code === "idempotency_key_reused" && !("status" in error)) withStatus(error, 422);
      throw error;
    }
    const headers = stackedHeaders(decision, response);
    if (!decision.allowed) return { ...rejected(decision.problem ?? PROBLEMS.outage(names), headers), decision };
    /** @type {Admission} */
    const admitted = { allowed: true, headers, decision };
    if (permit && nodeResponse(response)) releaseAtEnd(permit, request, nodeResponse(response));
    else if (permit) admitted.release = permit.release;
    // A permit alone leaves nothing to refund.
    if (decision !== permit?.decision && (refundOn || options.requestId !== undefined)) {
      const ending = new Ending(terms, decision, request, response);
      // Without a response, one object may stand for many requests.
      const endings = nodeResponse(response) ? (visitOf(request).endings ??= []) : [];
      if (decision.replayed) for (const earlier of endings) ending.follow(earlier);
      endings.push(ending);
      admitted.ending = ending;
    }
    return admitted;
  }

  /** @type {Admitter<Request>["admit"]} */
  async function admit(request, response) {
    if (refundOn && !nodeResponse(response)) throw new TypeError(NO_RESPONSE);
    const visit = visitOf(request);
    visit.isSeen = true;
    const limits = await select(request, response);
    if (!Array.isArray(limits)) return (visit.refusal = limits);
    if (limits.length === 0) return { allowed: true, headers: {} };
    // The request has been charged and answered, as after a timeout. Its handler must not run without these limits.
    if (visit.isAnswered) return rejected(PROBLEMS.outage(limits.map((one) => one.policy)));
    visit.limits.push(...limits);
    const admission = await decide(request, response, limits);
    if (admission.allowed) return admission;
    visit.refusal = admission;
    // No status will reach the earlier limiters.
    for (const earlier of visit.endings ?? []) if (earlier.hasLeft) earlier.cancel();
    return admission;
  }

  return { select, decide, admit, choosesPolicy: rules.some((rule) => typeof rule.policy === "function") };
}

/**
 * Returns whether the customer still waits for a response. If not, every limiter that the request has passed gives its grant back.
 * @param {unknown} request
 * @param {Ending} ending
 * @returns {boolean}
 */
function isAwaited(request, ending) {
  if (!ending.isTooLate) return true;
  void ending.giveBack();
  for (const earlier of visitOf(request).endings ?? []) earlier.cancel();
  return false;
}

/**
 * Waits for the turn of a grant, and hands its request to the handler unless that has ended meanwhile.
 * @param {unknown} request
 * @param {Ending} ending
 * @returns {Promise<boolean>}
 */
async function mayStart(request, ending) {
  await ending.delay();
  if (!isAwaited(request, ending)) return false;
  ending.start();
  return true;
}

/** @type {typeof Api.requestLimiter} */
function requestLimiter(settings) {
  const { admit } = admitter("requestLimiter", settings);
  return async (request, response) => {
    if (response !== undefined && typeof response?.getHeader !== "function") {
      throw new TypeError("the second argument must be a response with getHeader, or be left out; nothing was charged");
    }
    const admission = await admit(request, response);
    if (admission.allowed && admission.ending) {
      const { ending, ...admitted } = admission;
      if (await mayStart(request, ending)) return admitted;
      admitted.release?.();
      return rejected(PROBLEMS.ended(visitOf(request).limits.map((one) => one.policy)));
    }
    if (admission.allowed && admission.decision?.delayMs) await sleep(admission.decision.delayMs);
    return admission;
  };
}

module.exports = { admitter, failure, isAwaited, mayStart, requestLimiter };
