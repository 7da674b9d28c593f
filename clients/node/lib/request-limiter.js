// A limiter for any other framework. It returns the admission, or wraps a handler that returns a `Response` of `fetch`.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Admitted } from "./admission.js" */

const { admitter, mayStart } = require("./admission.js");
const { stackedHeaders } = require("./headers.js");
const { refusal } = require("./refusals.js");
const { forgetVisit, visitOf } = require("./visits.js");

/**
 * Returns a copy of `body` that reports its first chunk and its end.
 * @param {ReadableStream<Uint8Array>} body
 * @param {number} status
 * @param {Admitted} admitted
 * @returns {ReadableStream<Uint8Array>}
 */
function watchBody(body, status, { ending, permit }) {
  const reader = body.getReader();
  /** @type {(finalStatus: number) => void} */
  const end = (finalStatus) => {
    ending?.end(finalStatus);
    permit?.release();
  };
  // A stream pulls its first chunk by itself, so the bill is decided even if nobody reads the response.
  return new ReadableStream({
    async pull(controller) {
      let read;
      try {
        read = await reader.read();
      } catch (error) {
        end(500);
        throw error;
      }
      if (read.done) {
        end(status);
        return controller.close();
      }
      if (read.value.length > 0) ending?.end(status);
      controller.enqueue(read.value);
    },
    cancel(reason) {
      end(status);
      return reader.cancel(reason);
    },
  });
}

/**
 * Runs `handler`, and ends what the limiter holds for its request.
 * @param {Admitted} admitted
 * @param {(decision: Api.Decision | undefined) => Response | PromiseLike<Response>} handler
 * @returns {Promise<Response>}
 */
async function serve(admitted, handler) {
  const { decision, ending, permit, ticket } = admitted;
  /** @type {ReadableStream<Uint8Array> | null | undefined} */
  let body;
  // A server does not read the body of a response to HEAD, or of one that other middleware has replaced.
  permit?.keep(() => body?.locked === false);
  try {
    const response = await handler(decision);
    const { status, headers } = response;
    ticket?.close(status, () => [...headers.keys()]);
    if (!decision) return response;
    // A failure is refunded before its response leaves.
    if (status >= 400 || !response.body) ending?.end(status);
    if (!response.body) permit?.release();
    // An upgrade cannot be copied.
    if (status < 200) return response;
    body = response.body && (ending || permit) ? watchBody(response.body, status, admitted) : response.body;
    // The handler's own headers may be immutable.
    const copy = new Response(body, response);
    // A later limiter's refusal keeps its own numbers.
    const own = status === 429 ? {} : stackedHeaders(decision, { getHeader: (name) => headers.get(name) ?? undefined });
    for (const [name, value] of Object.entries(own)) copy.headers.set(name, value);
    return copy;
  } catch (error) {
    ticket?.close();
    ending?.end(500);
    permit?.release();
    throw error;
  }
}

/** @type {typeof Api.requestLimiter} */
function requestLimiter(settings) {
  const admit = admitter("requestLimiter", settings, ["ifUnchecked"]);

  /**
   * @param {import("./admission.js").Exchange} exchange
   * @returns {Promise<import("./admission.js").Admission>}
   */
  async function start(exchange) {
    const admission = await admit(exchange);
    if (!admission.allowed || (await mayStart(exchange.request, admission))) return admission;
    admission.permit?.release();
    admission.ticket?.close();
    return refusal("ended", admission.limits ?? []);
  }

  /** @type {(request: any, second?: any) => Promise<any>} */
  return async (request, second) => {
    if (typeof second === "function") {
      const isOutermost = visitOf(request).seen.length === 0;
      let onClose = () => {};
      const end = { statusCode: 500, once: (/** @type {string} */ _, /** @type {() => void} */ listener) => (onClose = listener) };
      try {
        const admission = await start({ request, isWrapped: true, end });
        const response = admission.allowed ? await serve(admission, second) : new Response(admission.body, admission);
        end.statusCode = response.status;
        onClose();
        return response;
      } finally {
        if (isOutermost) forgetVisit(request);
      }
    }
    if (second !== undefined && typeof second?.getHeader !== "function") {
      throw new TypeError("the second argument must be a response with getHeader or a handler, or be left out; nothing was charged");
    }
    const admission = await start({ request, response: second });
    if (!admission.allowed) return admission;
    const { headers, decision, permit } = admission;
    return { allowed: true, headers, ...(decision && { decision }), ...(permit && { release: permit.release }) };
  };
}

module.exports = { requestLimiter };
