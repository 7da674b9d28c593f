// Tells a customer's hang-up from the application's own closing of a connection, in HTTP/1 and HTTP/2.
//
// Invariant: in doubt, the customer has closed it. Otherwise a customer could make a request fail for free.
"use strict";

const SWITCHING_PROTOCOLS = "HTTP/1.1 101";

/**
 * Returns the response of `node:http` or `node:http2` that `response` is or wraps, if there is one.
 * @param {any} response
 * @returns {any}
 */
function nodeResponse(response) {
  const raw = response?.raw ?? response;
  return typeof raw?.once === "function" && typeof raw.end === "function" ? raw : undefined;
}

class Connection {
  #request;
  #response;
  /** It is kept here, because a failed pipeline takes it from the request. */
  #socket;
  #bytesWritten;
  #hasTimedOut = false;
  /** Whether this was the only request in progress on its connection when that closed. */
  #wasAlone = false;

  /**
   * @param {any} request That of any framework.
   * @param {any} response That of `node:http` or `node:http2`, if there is one.
   */
  constructor(request, response) {
    this.#request = response?.req ?? request?.raw ?? request;
    this.#response = response;
    this.#socket = this.#request?.httpVersionMajor === 2 ? undefined : this.#request?.socket;
    this.#bytesWritten = this.#socket?.bytesWritten;
  }

  /** Whether no response can reach the customer any more. */
  get isClosed() {
    const request = this.#request;
    if (request?.httpVersionMajor === 2 && request.stream) return request.stream.destroyed || request.stream.closed;
    // The signals of other requests also abort when the body has been read.
    if (request?.[Symbol.toStringTag] === "Request") return request.signal.aborted;
    const socket = this.#socket;
    if (socket?.destroyed === true || socket?.writableEnded === true) return true;
    return socket?.readableEnded === true && !socket.server?.httpAllowHalfOpen;
  }

  /** Whether the application has destroyed the socket of a response that has no body yet, as after an exception or a timeout. */
  get wasDropped() {
    const socket = this.#socket;
    // A customer can cause a timeout by withholding its body.
    if (!socket?.server || !this.#request.complete || socket.errored || socket.readableEnded || socket.writableEnded) return false;
    // The handler has written its answer to the socket.
    if (!this.#response.headersSent && socket.bytesWritten > this.#bytesWritten) return false;
    if (this.#hasTimedOut) return true;
    // A pipelined CONNECT, or a pipelined request that fails, also destroys the socket without an error. So may a listener for
    // malformed input.
    return this.#wasAlone && socket.server.listenerCount("clientError") === 0;
  }

  /**
   * Calls `onClose` when the response closes. Until then, it records what ends the socket.
   * @param {() => void} onClose
   * @returns {void}
   */
  watchClose(onClose) {
    const response = this.#response;
    // A pipelined response has no socket yet, and any number of those can wait.
    const socket = this.#socket?.server ? response.socket : undefined;
    const record = () => (this.#hasTimedOut = true);
    socket?.on("timeout", record);
    // The server's own listener frees the parser, which has the connection's latest request.
    const look = () => (this.#wasAlone = socket.parser?.incoming === this.#request);
    socket?.prependListener("close", look);
    this.onClose(() => {
      socket?.off("timeout", record).off("close", look);
      onClose();
    });
  }

  /**
   * @param {() => void} listener
   * @returns {void}
   */
  onClose(listener) {
    const response = this.#response;
    // A pipeline and compression already come close to the number of listeners at which Node warns.
    if (response.getMaxListeners?.() > 0) response.setMaxListeners(response.getMaxListeners() + 1);
    response.once("close", listener);
  }

  /**
   * Reports the outcome of an upgrade, which WebSocket libraries write to the socket and not to the response.
   * @param {(status: 101 | 403) => void} onHandshake
   * @returns {void}
   */
  watchHandshake(onHandshake) {
    const socket = this.#socket;
    if (this.#request?.upgrade !== true || !socket) return;
    let isFirst = true;
    for (const name of ["write", "end"]) {
      const method = socket[name];
      socket[name] = (/** @type {any[]} */ ...args) => {
        if (isFirst && args[0]?.length > 0) {
          isFirst = false;
          const start = String(args[0].slice(0, SWITCHING_PROTOCOLS.length));
          if (!this.#response.headersSent) onHandshake(start === SWITCHING_PROTOCOLS ? 101 : 403);
        }
        return method.apply(socket, args);
      };
    }
  }
}

module.exports = { Connection, nodeResponse };
