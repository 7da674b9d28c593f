// Applies an admission to the response of a framework. Express, Fastify and NestJS differ only in their `Framework`.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { admitter, isAwaited, mayStart } = require("./admission.js");
const { ABANDON } = require("./client.js");
const { flag } = require("./options.js");
const { sleep } = require("./time.js");
const { uncheckedLimiter } = require("./unchecked.js");
const { visitOf } = require("./visits.js");

/**
 * @typedef {object} Framework
 * @property {(response: any) => any} raw Returns the response of `node:http`.
 * @property {(request: any) => unknown} route Returns the pattern of the route that has matched, if one has.
 * @property {(response: any, headers: Record<string, string>) => void} setHeaders
 * @property {(response: any, refusal: Api.Rejected) => void} refuse
 * @property {(request: any, response: any, grant: Api.Decision) => void} expose Hands the grant to the handler.
 */

/**
 * Returns a function that checks a request, and answers it unless it may proceed.
 * @template Request
 * @param {string} factory The public function to name in errors.
 * @param {Api.RequestLimiterOptions<Request>} settings
 * @param {Framework} framework
 * @param {string[]} [otherOptions]
 * @returns {(request: any, response: any) => Promise<boolean>} It resolves to whether the request may proceed.
 */
function limiter(factory, settings, framework, otherOptions) {
  const steps = admitter(factory, settings, otherOptions);
  /** @type {Api.CheckingClient & { [ABANDON]?: (grant: Api.Decision) => void }} */
  const client = settings.client;
  if (flag(/** @type {Api.UncheckedOption} */ (settings), "ifUnchecked", false)) {
    // A repeat is not charged, so all guesses with one ID would count once.
    if (settings.requestId) throw new TypeError("ifUnchecked excludes requestId; give that to the limiter after authentication");
    if (settings.refundOn) throw new TypeError("ifUnchecked excludes refundOn; give that to the limiter after authentication");
    return uncheckedLimiter(steps, framework, client);
  }
  const undoesGrants = settings.refundIfLate !== false || settings.refundOn !== undefined;

  /**
   * Ends a request whose handler will not run. The server does not close the half-closed socket of an upgrade.
   * @param {import("./ending.js").Ending} ending
   * @param {unknown} response
   * @returns {false}
   */
  function drop(ending, response) {
    const raw = framework.raw(response);
    if (ending.hasLeft && !raw.writableEnded) raw.destroy?.();
    return false;
  }

  return async (request, response) => {
    const admission = await steps.admit(request, response);
    const { decision } = admission;
    // An error would make the framework close the connection, and lose the answer that is held back.
    if (!admission.allowed && visitOf(request).isAnswered) return false;
    const ending = admission.allowed ? admission.ending : undefined;
    if (ending && !isAwaited(request, ending)) return drop(ending, response);
    try {
      framework.setHeaders(response, admission.headers);
      if (!admission.allowed) {
        framework.refuse(response, admission);
        return false;
      }
      // This precedes the delay, so that the application can refund a request that is closed meanwhile.
      if (decision) framework.expose(request, response, decision);
    } catch (error) {
      // Setting a header fails if other middleware has answered meanwhile, as after a timeout. The handler then never runs.
      if (undoesGrants && ending) void ending.giveBack();
      else if (undoesGrants && admission.allowed && decision) client[ABANDON]?.(decision);
      throw error;
    }
    if (ending) return (await mayStart(request, ending)) || drop(ending, response);
    if (decision?.delayMs) await sleep(decision.delayMs);
    return true;
  };
}

/**
 * Returns a limiter that calls `next` if the request may proceed, or with an error.
 * @template Request
 * @param {string} factory
 * @param {Api.RequestLimiterOptions<Request>} settings
 * @param {Framework} framework
 * @returns {(request: unknown, response: unknown, next: (error?: any) => void) => void}
 */
function middleware(factory, settings, framework) {
  const limit = limiter(factory, settings, framework, ["ifUnchecked"]);
  return (request, response, next) => {
    limit(request, response).then(
      (proceeds) => proceeds && next(),
      // Without an error, `next` would serve the request unchecked.
      (error) => next(error || new Error("cannot check the rate limit: a function of the request failed without an error")),
    );
  };
}

module.exports = { limiter, middleware };
