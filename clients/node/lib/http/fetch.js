// Sends one attempt with the global `fetch`.
"use strict";
/** @import { Attempt, Outcome } from "./answers.js" */

const { networkError, noAnswer, parse, read } = require("./answers.js");

/** The errors that occur before any byte of a request is sent. */
const NOT_SENT = new Set(["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"]);

/**
 * Makes one attempt. It never rejects.
 * @param {Attempt} attempt
 * @returns {Promise<Outcome>}
 */
async function postWithFetch(attempt) {
  const { call, url, headers, body, stop } = attempt;
  const close = new AbortController();
  const abort = () => close.abort();
  if (stop.aborted) abort();
  stop.addEventListener("abort", abort);
  try {
    const response = await fetch(url, { method: "POST", headers: { ...headers }, body, redirect: "manual", signal: close.signal });
    call.identity?.recordDelivery();
    // A mock's response may have no headers to iterate over.
    const received = Object.fromEntries(Array.from(response.headers ?? []));
    return read(url, response.status, received, parse(await response.text()));
  } catch (/** @type {any} */ error) {
    return stop.aborted ? noAnswer(attempt) : networkError(url, error, !NOT_SENT.has(error.cause?.code));
  } finally {
    stop.removeEventListener("abort", abort);
  }
}

module.exports = { postWithFetch };
