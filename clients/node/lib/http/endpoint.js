// Sends requests to one URL: on a socket of its own, or over `node:http` if the program or a tracer wants that.
"use strict";
/** @import { Stop } from "../stop.js" */

const { postOverNodeHttp } = require("./node-http.js");
const { Pool } = require("./pool.js");
const { builtin, isTraced } = require("./runtime.js");

/**
 * @typedef {object} Receiver It gets exactly one call of `end` or `fail`.
 * @property {(status: number, headers: Record<string, string>) => void} start
 * @property {(text: string) => boolean} read Returns whether it needs more.
 * @property {() => void} end
 * @property {(cause: unknown, isSent: boolean) => void} fail
 * @property {boolean} [isResentIfLost] Whether the request is sent again if its connection turns out to be closed.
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
  #usesNodeHttp;
  /** @type {{ route: string, headers: object, text: string } | undefined} */
  #latestHead;

  /**
   * @param {string} base The URL to which routes are appended.
   * @param {boolean} usesNodeHttp Whether to use `node:http` even without a tracer.
   */
  constructor(base, usesNodeHttp) {
    this.#usesNodeHttp = usesNodeHttp;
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
    if (this.#usesNodeHttp || isTraced()) return postOverNodeHttp(this.#target, route, headers, body, stop, receiver);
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
