// Sends requests to one URL: on a socket of its own, or over `node:http` while a tracer watches that.
//
// Invariant: a request moves to another connection only if none of its bytes was written. A reset of a reused connection
// does not show whether the gateway has read the request.
"use strict";
/** @import { Stop } from "../stop.js" */

const { Pool } = require("./pool.js");
const { builtin, isTraced } = require("./runtime.js");
const { postTraced } = require("./traced.js");

/**
 * @typedef {object} Receiver It gets exactly one call of `end` or `fail`.
 * @property {(status: number, headers: Record<string, string>) => void} start
 * @property {(text: string) => boolean} read Returns whether it needs more.
 * @property {() => void} end
 * @property {(cause: unknown, isSent: boolean) => void} fail
 * @property {Stop} [unawaited] Once this has aborted, the process may exit before the response.
 * @property {{ aborted: boolean }} [unsentStop] Once this has aborted, the request fails instead of being written.
 */

/** @typedef {{ protocol: string, hostname: string, port?: number, path: string }} Target */

const INVALID_IN_HEADER = /[^\t -~]/;

const byteLength = builtin("node:buffer")?.Buffer.byteLength;

class Endpoint {
  /** @type {Target} */
  #target;
  #host;
  #pool;
  /** @type {{ route: string, headers: object, text: string } | undefined} */
  #latestHead;

  /** @param {string} base The URL to which routes are appended. */
  constructor(base) {
    const url = new URL(base);
    this.#target = builtin("node:url").urlToHttpOptions(url);
    this.#host = url.host;
    this.#pool = Pool.of(url.origin, this.#target);
  }

  /**
   * @param {string} route
   * @param {Readonly<Record<string, string>>} headers
   * @param {string} body
   * @param {Stop} stop Closes the connection.
   * @param {Receiver} receiver
   * @returns {void}
   */
  post(route, headers, body, stop, receiver) {
    if (isTraced()) return postTraced(this.#target, route, headers, body, stop, receiver);
    if (this.#latestHead?.headers !== headers || this.#latestHead.route !== route) {
      let text = `POST ${this.#target.path}${route} HTTP/1.1\r\nhost: ${this.#host}\r\nconnection: keep-alive\r\n`;
      for (const name in headers) {
        if (INVALID_IN_HEADER.test(headers[name])) return receiver.fail(new TypeError(`the header ${name} has an invalid character`), false);
        text += `${name}: ${headers[name]}\r\n`;
      }
      this.#latestHead = { route, headers, text };
    }
    this.#pool.send(`${this.#latestHead.text}content-length: ${byteLength(body)}\r\n\r\n${body}`, stop, receiver);
  }
}

module.exports = { Endpoint };
