// Holds back a response of `node:http` when it starts, so that it can still be replaced.
//
// Invariant: to the application, a held response looks sent. Frameworks test that before they run the next handler, so a
// request that authentication has refused would otherwise go on.
"use strict";
/** @import * as Api from "../types.d.ts" */

const SENDING_METHODS = ["writeHead", "flushHeaders", "write", "end"];
const HEADER_METHODS = ["setHeader", "appendHeader", "removeHeader"];
/** The headers of a replaced response that say nothing about its content. */
const KEPT_HEADERS = /^(access-control-|vary$|connection$)/;

/** @returns {never} */
function refuseHeader() {
  throw Object.assign(new Error("Cannot set headers after they are sent to the client"), { code: "ERR_HTTP_HEADERS_SENT" });
}

/**
 * Applies the arguments of `writeHead` to `response`, and sends nothing.
 * @param {any} response
 * @param {any[]} args
 * @returns {void}
 */
function applyHead(response, [status, message, given]) {
  response.statusCode = status;
  if (typeof message === "string") response.statusMessage = message;
  const headers = (typeof message === "string" ? given : (given ?? message)) ?? {};
  const isPairs = !Array.isArray(headers) || Array.isArray(headers[0]);
  const list = Array.isArray(headers) ? headers : Object.entries(headers);
  const flat = isPairs ? list.flat() : list;
  const names = new Set();
  for (let index = 0; index < flat.length; index += 2) {
    const [name, value] = flat.slice(index, index + 2);
    response.setHeader(name, names.has(name.toLowerCase()) ? [response.getHeader(name), value].flat() : value);
    names.add(name.toLowerCase());
  }
}

class HeldResponse {
  #response;
  /** @type {"waiting" | "held" | "released" | "replaced"} */
  #state = "waiting";
  /** @type {Record<string, Function>} */
  #methods = {};
  /**
   * The calls that were held back. `write` asks its caller to wait, which bounds them as a slow connection would.
   * @type {{ name: string, args: any[] }[]}
   */
  #calls = [];
  /** @type {[string, PropertyDescriptor | undefined][]} */
  #shadowed = [];
  #hasEnded = false;
  /** Whether the methods below this wrapper are calling each other. */
  #isSending = false;
  #status = 0;

  /**
   * @param {any} response
   * @param {(status: number) => boolean} onStart If it returns true, it must call `release` or `replace` in a later task.
   */
  constructor(response, onStart) {
    this.#response = response;
    for (const name of SENDING_METHODS) {
      const method = (this.#methods[name] = response[name]);
      response[name] = (/** @type {any[]} */ ...args) => {
        if (this.#state === "waiting") this.#start(name, args, onStart);
        return this.#state === "released" || this.#isSending ? method.apply(response, args) : this.#hold(name, args);
      };
    }
  }

  /**
   * Sends the application's response.
   * @param {Record<string, string>} headers Further headers.
   * @returns {void}
   */
  release(headers) {
    const response = this.#response;
    this.#leave("released");
    response.statusCode = this.#status;
    for (const [name, value] of Object.entries(headers)) response.setHeader(name, value);
    let mayWrite = false;
    for (const { name, args } of this.#calls.splice(0)) {
      const result = this.#methods[name].apply(response, name === "writeHead" ? [this.#status] : args);
      if (name === "write") mayWrite = result;
    }
    if (mayWrite && !this.#hasEnded) response.emit("drain");
  }

  /**
   * Sends `refusal`, and discards all that the application writes. The order and the spelling of its headers are those of the
   * limiter after authentication, or they would tell a guesser that a token is right.
   * @param {Api.Rejected} refusal
   * @param {Record<string, unknown>} earlierHeaders The headers from before authentication.
   * @param {boolean} setsLength Whether the framework sets `Content-Length` itself.
   * @returns {void}
   */
  replace({ status, headers, body }, earlierHeaders, setsLength) {
    const response = this.#response;
    this.#leave("replaced");
    for (const name of response.getHeaderNames()) {
      if (!KEPT_HEADERS.test(name) && !Object.hasOwn(earlierHeaders, name)) response.removeHeader(name);
    }
    for (const [name, value] of Object.entries(earlierHeaders)) {
      const now = response.getHeader(name);
      if (value !== undefined && now !== value && (now === undefined || !KEPT_HEADERS.test(name))) response.setHeader(name, value);
    }
    for (const [name, value] of Object.entries(headers)) response.setHeader(name, value);
    if (setsLength) response.setHeader("content-length", new TextEncoder().encode(body).length);
    // After `removeHeader`, Node would send the body in chunks.
    else response._removedContLen = false;
    response.statusCode = status;
    // HTTP/2 has no status message, and warns of its use.
    if (!response.stream) response.statusMessage = undefined;
    // Later middleware, such as compression, must not add headers for a body that it never sees.
    const { writeHead } = response;
    response.writeHead = this.#methods.writeHead;
    this.#isSending = true;
    try {
      this.#methods.end.call(response, body);
    } finally {
      this.#isSending = false;
      response.writeHead = writeHead;
    }
    for (const { name, args } of this.#calls.splice(0)) this.#hold(name, args);
  }

  /**
   * @param {string} name
   * @param {any[]} args
   * @param {(status: number) => boolean} onStart
   */
  #start(name, args, onStart) {
    const response = this.#response;
    this.#status = name === "writeHead" ? args[0] : response.statusCode;
    if (!onStart(this.#status)) {
      this.#state = "released";
      return;
    }
    this.#state = "held";
    if (name === "writeHead") applyHead(response, args);
    this.#shadow("headersSent", { value: true });
    this.#shadow("writableEnded", { get: () => this.#hasEnded });
    for (const method of HEADER_METHODS) this.#shadow(method, { value: refuseHeader, writable: true });
  }

  /**
   * @param {string} name
   * @param {any[]} args
   * @returns {unknown} The result of a method whose data must wait.
   */
  #hold(name, args) {
    const isRepeatedHead = name === "writeHead" && this.#calls.length > 0;
    if (this.#state === "held" && !this.#hasEnded && !isRepeatedHead) this.#calls.push({ name, args });
    else if (typeof args.at(-1) === "function") globalThis.setImmediate(args.at(-1));
    this.#hasEnded ||= name === "end";
    return name === "write" ? false : this.#response;
  }

  /**
   * @param {string} name
   * @param {PropertyDescriptor} descriptor
   */
  #shadow(name, descriptor) {
    this.#shadowed.push([name, Object.getOwnPropertyDescriptor(this.#response, name)]);
    Object.defineProperty(this.#response, name, { ...descriptor, configurable: true });
  }

  /** @param {"released" | "replaced"} state */
  #leave(state) {
    this.#state = state;
    for (const [name, descriptor] of this.#shadowed) {
      if (descriptor) Object.defineProperty(this.#response, name, descriptor);
      else delete this.#response[name];
    }
  }
}

module.exports = { HeldResponse };
