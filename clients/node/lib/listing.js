// Iterates over the pages of a listing.
"use strict";

const { QuorateError } = require("./error.js");

/**
 * Returns the array `name` of an answer. Another server's answer must not pass for an empty list.
 * @param {Record<string, any>} body
 * @param {string} name
 * @returns {Record<string, any>[]}
 */
function rows(body, name) {
  if (Array.isArray(body[name])) return body[name];
  throw new QuorateError("protocol", `the answer has no ${name}; check the gateway's URL`);
}

/**
 * Returns the items of all pages. Each iteration starts at the first page.
 * @template T
 * @param {(page?: string) => Promise<Record<string, any>>} fetchPage
 * @param {(body: Record<string, any>) => T[]} items
 * @returns {AsyncIterable<T> & { closing: number }}
 */
function listing(fetchPage, items) {
  return {
    closing: 0,
    async *[Symbol.asyncIterator]() {
      this.closing = 0;
      /** @type {string | undefined} */
      let page;
      do {
        const body = await fetchPage(page);
        this.closing += body.closing ?? 0;
        yield* items(body);
        page = body.next_page;
      } while (page);
    },
  };
}

module.exports = { listing, rows };
