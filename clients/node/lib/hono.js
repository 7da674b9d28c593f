// Middleware for Hono.
//
// Under @hono/node-server it watches the response of Node, which shows what the middleware before it makes of the request.
// Elsewhere it sees only the `Response` that comes back to it.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Admitted } from "./admission.js" */

const { admitAndStart, admitter } = require("./admission.js");
const { nodeResponse } = require("./connection.js");
const { canCopy, watchBody, withHeaders, wrap } = require("./fetch-handler.js");
const { requestOf } = require("./hono-request.js");

const OF_REQUEST = ["policy", "key", "cost", "skip", "requestId"];
/** The statuses of Hono's answer if no route matches, and of CORS's to a preflight. */
const UNROUTED = [404, 204];
const STREAMED_TEXT = /^text\/(plain|event-stream)\b/;

/**
 * Returns a copy of `options` whose functions get the context in place of the request.
 * @param {any} options
 * @returns {any}
 */
function withContext(options) {
  const copy = { ...options };
  for (const name of OF_REQUEST) {
    const option = copy[name];
    if (typeof option === "function") copy[name] = (/** @type {any} */ request) => option(request.context);
  }
  if (Array.isArray(copy.limits)) copy.limits = copy.limits.map(withContext);
  return copy;
}

/**
 * Returns whether a handler may have run behind the middleware at `ownIndex`.
 * @param {any} context
 * @param {number} ownIndex
 * @param {number} status That of the response which has come back to the middleware, or 0.
 * @returns {boolean}
 */
function isRouted({ req }, ownIndex, status) {
  // A handler looks like middleware under `every` and `mount`, and under `all` if it takes `next`.
  if (!UNROUTED.includes(status)) return true;
  if (req.routeIndex === ownIndex) return false;
  const { method, handler } = req.matchedRoutes[req.routeIndex];
  // `use` and `all` register alike, and Hono itself tells middleware by its parameter `next`.
  return method !== "ALL" || (handler.__COMPOSED_HANDLER ?? handler).length < 2;
}

/**
 * Returns `response`, or a copy that counts as 500 if its body fails before the first chunk.
 * @param {Response} response
 * @param {Admitted} admitted
 * @returns {Response}
 */
function watchStart(response, { ending }) {
  if (!ending || !canCopy(response) || !response.body) return response;
  const { headers } = response;
  // `streamText` and `streamSSE` catch an exception and close the stream, so only the lack of content shows their failure.
  const hidesErrors = headers.get("transfer-encoding") === "chunked" && STREAMED_TEXT.test(headers.get("content-type") ?? "");
  let isFirst = true;
  const body = watchBody(response.body, (event) => {
    if (isFirst && (event === "error" || (event === "end" && hidesErrors))) ending.end(500);
    isFirst = false;
  });
  return new Response(body, response);
}

/**
 * @param {any} context
 * @param {Response} response
 * @returns {void}
 */
function replaceResponse(context, response) {
  if (response === context.res) return;
  // Hono would otherwise write the old response's headers over the new ones.
  context.res = undefined;
  context.res = response;
}

/** @type {typeof Api.honoMiddleware} */
function honoMiddleware(settings) {
  const admit = admitter("honoMiddleware", withContext(settings), ["ifUnchecked"]);
  /** The contexts that this middleware has granted. Sub-applications on one prefix each run their own `use` for the same request. */
  const granted = new WeakSet();

  return async (/** @type {any} */ context, next) => {
    if (granted.has(context)) return next();
    const request = requestOf(context);
    const ownIndex = context.req.routeIndex;
    /** @type {(name: string) => unknown} */
    const getHeader = (name) => (context.finalized ? (context.res.headers.get(name) ?? undefined) : undefined);
    const response = { raw: request.outgoing, getHeader };
    let innerStatus = 0;
    let isUnanswered = false;
    const exchange = { request, response, isRouted: () => isRouted(context, ownIndex, innerStatus) };
    /** @type {(refusal: Api.Rejected) => Response} */
    const refuse = ({ body, status, headers }) => (context.finalized ? context.res : context.newResponse(body, status, headers));
    /** @type {(admitted: Admitted) => Promise<Response>} */
    const handle = async (admitted) => {
      if (admitted.decision) {
        context.set("quorate", admitted.decision);
        granted.add(context);
      }
      await next();
      // Hono fails a request whose handler has returned no response, unless middleware sets one.
      isUnanswered = !context.finalized;
      if (isUnanswered) return new Response(null, { status: 500 });
      innerStatus = context.res.status;
      return watchStart(context.res, admitted);
    };

    if (!nodeResponse(response)) {
      const answer = await wrap(admit, exchange, handle, refuse);
      return isUnanswered ? undefined : replaceResponse(context, answer);
    }
    const admission = await admitAndStart(admit, exchange);
    if (!admission.allowed) return refuse(admission);
    const answer = await handle(admission);
    if (admission.decision && !isUnanswered && !response.raw.headersSent && canCopy(answer)) replaceResponse(context, withHeaders(answer, admission.decision));
  };
}

module.exports = { honoMiddleware };
