// Sends one attempt with the global `fetch`.
"use strict";
/** @import { Attempt, Outcome } from "./answers.js" */

const { networkError, noAnswer, parse, read } = require("./answers.js");

/** The errors that occur before any byte of a request is sent. The last two are Bun's. */
const NOT_SENT = new Set(["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT", "ConnectionRefused", "FailedToOpenSocket"]);
/** These can also end an established connection. */
const UNREACHABLE = new Set(["EHOSTUNREACH", "ENETUNREACH"]);
/** Deno's errors have no codes. */
const NOT_SENT_IN_DENO = /client error \(Connect\)/;

/** @type {any} */
const { Bun, Deno } = globalThis;
/** @type {object | undefined} */
let unpooledClient;

/**
 * @param {any} error
 * @returns {boolean}
 */
function isUnsent(error) {
  const cause = error.cause ?? error;
  if (NOT_SENT.has(cause.code) || NOT_SENT_IN_DENO.test(cause.message)) return true;
  // Node has one error for each address of a host.
  return UNREACHABLE.has(cause.code) && (cause.errors?.[0] ?? cause).syscall === "connect";
}

/**
 * Returns the options with which `fetch` sends a request at most once. Deno and some versions of Bun silently send it again if a
 * reused connection closes, so they must use a new one.
 * @returns {object | undefined}
 */
function atMostOnce() {
  if (Deno?.createHttpClient) return { client: (unpooledClient ??= Deno.createHttpClient({ poolMaxIdlePerHost: 0 })) };
  return Bun ? { keepalive: false } : undefined;
}

/**
 * Makes one attempt. It never rejects.
 * @param {Attempt} attempt
 * @param {boolean} mayBeCopied Whether the gateway may get the request twice.
 * @returns {Promise<Outcome>}
 */
async function postWithFetch(attempt, mayBeCopied) {
  const { call, url, headers, body, stop } = attempt;
  const close = new AbortController();
  const abort = () => close.abort();
  if (stop.aborted) abort();
  stop.addEventListener("abort", abort);
  try {
    const options = mayBeCopied ? undefined : atMostOnce();
    const response = await fetch(url, { method: "POST", headers: { ...headers }, body, redirect: "manual", signal: close.signal, ...options });
    call.identity?.recordDelivery();
    // A mock's response may have no headers to iterate over.
    const received = Object.fromEntries(Array.from(response.headers ?? []));
    return read(url, response.status, received, parse(await response.text()));
  } catch (/** @type {any} */ error) {
    return stop.aborted ? noAnswer(attempt) : networkError(url, error, !isUnsent(error));
  } finally {
    stop.removeEventListener("abort", abort);
  }
}

module.exports = { postWithFetch };
