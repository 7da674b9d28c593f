// Applies an admission to the response of a framework. Express, Fastify and NestJS differ only in their `Framework`.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { admitter, isAwaited, mayStart } = require("./admission.js");
const { ABANDON } = require("./client.js");
const { Connection } = require("./connection.js");
const { ENDED } = require("./refusals.js");

/**
 * @typedef {object} Framework
 * @property {(response: any) => any} raw Returns the response of `node:http`.
 * @property {(request: any) => boolean} isRouted Returns whether a route has matched.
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
  const admit = admitter(factory, settings, otherOptions);
  /** @type {import("./request-check.js").LimiterClient} */
  const client = settings.client;

  /**
   * Ends a request whose handler will not run. The server does not close the half-closed socket of an upgrade.
   * @param {unknown} request
   * @param {unknown} response
   * @returns {false}
   */
  function drop(request, response) {
    const raw = framework.raw(response);
    if (new Connection(request, raw).isClosed && !raw.writableEnded) raw.destroy?.();
    return false;
  }

  return async (request, response) => {
    const admission = await admit({ request, response, isRouted: () => framework.isRouted(request) });
    const { decision } = admission;
    if (admission.allowed ? !isAwaited(request, admission) : admission.status === ENDED) return drop(request, response);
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
      if (admission.allowed && decision) void (admission.ending ? admission.ending.giveBack() : client[ABANDON]?.(decision));
      throw error;
    }
    return (await mayStart(request, admission)) || drop(request, response);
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
