// Reads the header `Retry-After` of another service (RFC 9110, section 10.2.3).
"use strict";
/** @import * as Api from "../types.d.ts" */

const SECONDS = /^(\d+\.?\d*|\.\d+)$/;
/** The three forms of an HTTP date. `Date.parse` alone would find a date in almost any text. */
const DATE = /^[a-z]{3,9}, \d\d?[ -][a-z]{3}[ -](\d\d){1,2} \d\d:\d\d:\d\d (GMT|UTC|[+-]\d{4})$/i;
const DATE_WITHOUT_ZONE = /^[a-z]{3} [a-z]{3} +\d\d? \d\d:\d\d:\d\d \d{4}$/i;

/** @type {typeof Api.parseRetryAfter} */
function parseRetryAfter(value, now = Date.now()) {
  const text = String(value).trim();
  let ms = NaN;
  // An exponent scales the decimal exactly, where a multiplication would round.
  if (SECONDS.test(text)) ms = Number(`${text}e3`);
  else if (DATE.test(text)) ms = Date.parse(text) - Number(now);
  else if (DATE_WITHOUT_ZONE.test(text)) ms = Date.parse(`${text} GMT`) - Number(now);
  return Number.isFinite(ms) ? Math.max(0, Math.ceil(ms)) : undefined;
}

module.exports = { parseRetryAfter };
