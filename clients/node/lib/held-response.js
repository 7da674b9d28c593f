// Holds back a response of `node:http` when it starts, so that it can still be replaced, or can follow its refund.
//
// Invariant: to the application, a held response looks sent. Frameworks test that before they run the next handler, so a
// request that authentication has refused would otherwise go on.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { errorText, warn } = require("./warn.js");

const SENDING_METHODS = ["writeHead", "flushHeaders", "write", "end"];
const HEADER_METHODS = ["setHeader", "appendHeader", "removeHeader"];
/** The headers of a replaced response that say nothing about its content. */
const KEPT_HEADERS = /^(access-control-|vary$|connection$)/;
/**
 * `write` asks its caller to wait only after this many bytes. They exceed the buffer of any stream below, so that stream emits the
 * `drain` itself. Compression moves the listeners to a stream of its own, where no event of the response would reach them.
 */
const MAX_HELD_BYTES = 256 * 1024;
const COPIES_LAYOUTS = /^2[0-2]\./.test(globalThis.process?.versions?.node ?? "");

/** The responses whose lower layers are sending, and may call the response's own methods for that. */
const sending = new WeakSet();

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

/**
 * Throws as Node would, while the application can still handle the error.
 * @param {string} name
 * @param {any[]} args
 * @param {number} status
 * @returns {void}
 */
function validate(name, [chunk], status) {
  if (!(status >= 100 && status < 1000)) throw new RangeError(`Invalid status code: ${status}`);
  const hasChunk = name === "write" || (name === "end" && chunk && typeof chunk !== "function");
  if (hasChunk && typeof chunk !== "string" && !ArrayBuffer.isView(chunk)) throw new TypeError("a response's chunk must be a string or bytes");
}

/**
 * Express replaces the prototype of each response, and the V8 of Node 20 and 22 then copies the object's whole layout for every new
 * member. Deleting a member makes V8 keep a hash table instead. Other responses, and all of Node 24, are faster as they are.
 * @param {any} response
 * @returns {void}
 */
function prepareForMembers(response) {
  if (!COPIES_LAYOUTS || Object.hasOwn(Object.getPrototypeOf(response), "constructor") || !Object.hasOwn(response, "sendDate")) return;
  const { sendDate } = response;
  delete response.sendDate;
  response.sendDate = sendDate;
}

/** @typedef {(status: number) => (() => void) | undefined} OnStart */

class HeldResponse {
  #response;
  /** @type {"waiting" | "held" | "released" | "replaced"} */
  #state = "waiting";
  /** @type {Record<string, Function>} */
  #methods = {};
  /**
   * The calls that were held back.
   * @type {{ name: string, args: any[] }[]}
   */
  #calls = [];
  /** @type {[string, PropertyDescriptor | undefined][]} */
  #shadowed = [];
  #hasEnded = false;
  #heldBytes = 0;
  #status = 0;

  /**
   * @param {any} response
   * @param {OnStart} onStart To hold the response, it returns a function, which must lead to `release` or `replace` in a later task.
   */
  constructor(response, onStart) {
    this.#response = response;
    prepareForMembers(response);
    for (const name of SENDING_METHODS) {
      const method = (this.#methods[name] = response[name]);
      response[name] = (/** @type {any[]} */ ...args) => {
        if (this.#state === "waiting") this.#start(name, args, onStart);
        const passes = this.#state === "released" || (this.#state === "replaced" && sending.has(response));
        return passes ? method.apply(response, args) : this.#hold(name, args);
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
    this.#send(() => {
      for (const { name, args } of this.#calls.splice(0)) {
        const result = this.#methods[name].apply(response, name === "writeHead" ? [this.#status] : args);
        if (name === "write") mayWrite = result;
      }
    });
    if (this.#hasEnded) return;
    // Compression had nothing to flush when the application asked it to, as after a server-sent event.
    response.flush?.();
    if (mayWrite && this.#heldBytes >= MAX_HELD_BYTES) response.emit("drain");
  }

  /**
   * Sends `refusal`, and discards all that the application writes.
   * @param {Api.Rejected} refusal
   * @param {Record<string, unknown>} earlierHeaders The headers from before authentication.
   * @returns {void}
   */
  replace({ status, headers, body }, earlierHeaders) {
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
    response.setHeader("content-length", new TextEncoder().encode(body).length);
    response.statusCode = status;
    // HTTP/2 has no status message, and warns of its use.
    if (!response.stream) response.statusMessage = undefined;
    // Earlier middleware adds a session's cookie when the headers are written, and that would sign a guesser in.
    response.removeHeader("set-cookie");
    for (const name of ["setHeader", "appendHeader"]) {
      const method = response[name];
      response[name] = (/** @type {any[]} */ ...args) => (/^set-cookie$/i.test(args[0]) ? response : method.apply(response, args));
    }
    // Later middleware, such as compression, must not add headers for a body that it never sees.
    response.writeHead = this.#methods.writeHead;
    this.#send(() => this.#methods.end.call(response, body));
    for (const { name, args } of this.#calls.splice(0)) this.#hold(name, args);
  }

  /**
   * Closes the connection after `release` or `replace` has thrown, as no handler of the application can catch that.
   * @param {object} client
   * @param {unknown} error
   * @returns {void}
   */
  fail(client, error) {
    warn(client, "bad response", `the application's response cannot be sent, so its connection is closed: ${errorText(error)}`);
    this.#response.destroy();
  }

  /** @param {() => void} action */
  #send(action) {
    sending.add(this.#response);
    try {
      action();
    } finally {
      sending.delete(this.#response);
    }
  }

  /**
   * @param {string} name
   * @param {any[]} args
   * @param {OnStart} onStart
   */
  #start(name, args, onStart) {
    const response = this.#response;
    this.#status = name === "writeHead" ? args[0] : response.statusCode;
    const onHeld = onStart(this.#status);
    if (!onHeld) {
      this.#state = "released";
      return;
    }
    validate(name, args, this.#status);
    if (name === "writeHead") applyHead(response, args);
    this.#state = "held";
    onHeld();
    // As Node does, so that later middleware can add its headers while that is allowed.
    if (name === "write" || name === "flushHeaders") response.writeHead(this.#status);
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
    if (name !== "write") return this.#response;
    this.#heldBytes += args[0]?.length ?? 0;
    return this.#state === "held" && this.#heldBytes < MAX_HELD_BYTES;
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
