// Runs a handler that returns a `Response` of `fetch`, and ends the request's ticket, bill and permit by that response.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Admission, Admitted, Exchange } from "./admission.js" */

const { admitAndStart } = require("./admission.js");
const { stackedHeaders } = require("./headers.js");
const { forgetVisit, visitOf } = require("./visits.js");

/** @typedef {(admitted: Admitted) => Response | PromiseLike<Response>} Handler */

/**
 * Returns a copy of `body` that reports each event before its reader sees that. An empty chunk is no event.
 * @param {ReadableStream<Uint8Array>} body
 * @param {(event: "chunk" | "end" | "error" | "cancel") => void} report
 * @returns {ReadableStream<Uint8Array>}
 */
function watchBody(body, report) {
  const reader = body.getReader();
  let isCanceled = false;
  // A stream pulls its first chunk by itself, so the bill is decided even if nobody reads the response.
  return new ReadableStream({
    async pull(controller) {
      let read;
      try {
        read = await reader.read();
      } catch (error) {
        report("error");
        throw error;
      }
      if (isCanceled) return;
      if (read.done) {
        report("end");
        return controller.close();
      }
      if (read.value.length > 0) report("chunk");
      controller.enqueue(read.value);
    },
    cancel(reason) {
      isCanceled = true;
      report("cancel");
      return reader.cancel(reason);
    },
  });
}

/**
 * Returns false for an upgrade, and for a response that is already being sent, as that of a timeout is.
 * @param {Response} response
 * @returns {boolean}
 */
function canCopy(response) {
  return response.status >= 200 && !response.bodyUsed && !response.body?.locked;
}

/**
 * Returns a copy of `response` with the headers of `decision`, as the handler's own may be immutable.
 * @param {Response} response
 * @param {Api.Decision} decision
 * @param {ReadableStream<Uint8Array> | null} [body]
 * @returns {Response}
 */
function withHeaders(response, decision, body = response.body) {
  const { status, headers } = response;
  const copy = new Response(body, response);
  // A later limiter's refusal keeps its own numbers.
  const own = status === 429 ? {} : stackedHeaders(decision, { getHeader: (name) => headers.get(name) ?? undefined });
  for (const [name, value] of Object.entries(own)) copy.headers.set(name, value);
  return copy;
}

/**
 * @param {Admitted} admitted
 * @param {Handler} handler
 * @returns {Promise<Response>}
 */
async function serve(admitted, handler) {
  const { decision, ending, permit, ticket } = admitted;
  /** @type {(status: number) => void} */
  const end = (status) => {
    ending?.end(status);
    permit?.release();
  };
  /** @type {ReadableStream<Uint8Array> | undefined} */
  let watched;
  // A server does not read the body of a response to HEAD, or of one that other middleware has replaced.
  permit?.keep(() => watched?.locked === false);
  try {
    const response = await handler(admitted);
    const { status, headers } = response;
    ticket?.close(status, () => [...headers.keys()]);
    if (!decision) return response;
    if (!canCopy(response)) {
      end(status);
      return response;
    }
    // A failure is refunded before its response leaves.
    if (status >= 400) ending?.end(status);
    if (!response.body) end(status);
    else if (ending || permit) watched = watchBody(response.body, (event) => (event === "chunk" ? ending?.end(status) : end(event === "error" ? 500 : status)));
    return withHeaders(response, decision, watched);
  } catch (error) {
    ticket?.close();
    end(500);
    throw error;
  }
}

/**
 * Checks a request, and returns its refusal or the response of `handler`.
 * @param {(exchange: Exchange) => Promise<Admission>} admit
 * @param {Exchange} exchange
 * @param {Handler} handler
 * @param {(refusal: Api.Rejected) => Response} [refuse]
 * @returns {Promise<Response>}
 */
async function wrap(admit, exchange, handler, refuse = (refusal) => new Response(refusal.body, refusal)) {
  const isOutermost = visitOf(exchange.request).seen.length === 0;
  let onClose = () => {};
  const end = { statusCode: 500, once: (/** @type {string} */ _, /** @type {() => void} */ listener) => (onClose = listener) };
  try {
    const admission = await admitAndStart(admit, { ...exchange, isWrapped: true, end });
    const response = admission.allowed ? await serve(admission, handler) : refuse(admission);
    end.statusCode = response.status;
    onClose();
    return response;
  } finally {
    if (isOutermost) forgetVisit(exchange.request);
  }
}

module.exports = { canCopy, watchBody, withHeaders, wrap };
