// The life cycle of one request on one connection: when it is written, its timers, its bounds and its end.
//
// Invariant: a request moves to another connection only if none of its bytes was written. A reset of a reused connection
// does not show whether the gateway has read the request.
"use strict";
/** @import { Stop } from "../stop.js" */
/** @import { Receiver } from "./endpoint.js" */

const { CONNECT_TIMEOUT_MS, DRAIN_TIMEOUT_MS, MAX_RESPONSE_CHARACTERS } = require("./bounds.js");
const { nextTurn } = require("./runtime.js");

/** A connection that has had an answer this recently is rarely closed. */
const FRESH_MS = 50;

/**
 * @typedef {object} Carrier A connection that holds one request.
 * @property {boolean} isReused
 * @property {number} [idleSince]
 * @property {any} socket It is known once the carrier has called `attach`.
 * @property {() => void} write
 * @property {() => void} close
 * @property {(stop: Stop, receiver: Receiver) => void} resend Sends the request on another connection.
 */

/**
 * Fails the call if it has ended before its request has a connection, and returns whether it has.
 * @param {Stop} stop
 * @param {Receiver} receiver
 * @returns {boolean}
 */
function failIfEnded(stop, receiver) {
  if (!stop.aborted && !receiver.unsentStop?.aborted) return false;
  receiver.fail(undefined, false);
  return true;
}

class Exchange {
  #carrier;
  #stop;
  #receiver;
  #isSent = false;
  #needsMore = true;
  #characters = 0;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #abort = () => this.fail(undefined);
  #unref = () => void this.#carrier.socket.unref();
  isFinished = false;

  /**
   * @param {Carrier} carrier
   * @param {Stop} stop
   * @param {Receiver} receiver
   */
  constructor(carrier, stop, receiver) {
    this.#carrier = carrier;
    this.#stop = stop;
    this.#receiver = receiver;
    stop.addEventListener("abort", this.#abort);
  }

  /**
   * Starts once the carrier has its socket. If that is new, the carrier calls `write` when it has connected.
   * @returns {void}
   */
  attach() {
    if (this.isFinished) return;
    const { unawaited } = this.#receiver;
    unawaited?.addEventListener("abort", this.#unref);
    if (unawaited?.aborted) this.#unref();
    else this.#carrier.socket.ref();
    if (!this.#carrier.isReused) {
      this.#timer = setTimeout(() => this.fail(new Error(`no connection in ${CONNECT_TIMEOUT_MS} ms`)), CONNECT_TIMEOUT_MS);
    } else if (this.#receiver.isResentIfLost && performance.now() < (this.#carrier.idleSince ?? -Infinity) + FRESH_MS) {
      this.write();
    } else {
      // The gateway may have closed the connection while the event loop was busy, which only a poll shows.
      void nextTurn().then(() => this.write());
    }
  }

  /** @returns {void} */
  write() {
    if (this.isFinished) return;
    const { socket } = this.#carrier;
    if (this.#receiver.unsentStop?.aborted) return this.fail(new Error("the call has ended"));
    if (!socket.writable || socket.readableEnded) return this.fail(new Error("the connection is closed"));
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#isSent = true;
    this.#carrier.write();
  }

  /**
   * Fails unless a response is due, and returns whether it is. Some proxies send a 408 when they close an idle connection.
   * @returns {boolean}
   */
  expectResponse() {
    if (!this.#isSent) this.fail(new Error("the response came before the request"));
    return !this.isFinished;
  }

  /** @type {Receiver["start"]} */
  start(status, headers) {
    if (!this.isFinished) this.#receiver.start(status, headers);
  }

  /**
   * @param {string} text
   * @returns {void}
   */
  read(text) {
    if (this.isFinished || !this.#needsMore) return;
    this.#characters += text.length;
    if (this.#characters > MAX_RESPONSE_CHARACTERS) return this.fail(new Error("the response is too large"));
    this.#needsMore = this.#receiver.read(text);
  }

  /**
   * Notes that the response is incomplete so far. It gets little time if the receiver has all that it needs.
   * @returns {void}
   */
  awaitRest() {
    if (!this.#needsMore && !this.isFinished) this.#timer ??= setTimeout(this.#abort, DRAIN_TIMEOUT_MS);
  }

  /** @returns {void} */
  end() {
    if (this.#finish()) this.#receiver.end();
  }

  /**
   * @param {unknown} cause
   * @returns {void}
   */
  fail(cause) {
    if (!this.#finish()) return;
    this.#carrier.close();
    if (this.#carrier.isReused && !this.#isSent) this.#carrier.resend(this.#stop, this.#receiver);
    else this.#receiver.fail(cause, this.#isSent);
  }

  /** @returns {boolean} False if the exchange has already ended. */
  #finish() {
    if (this.isFinished) return false;
    this.isFinished = true;
    clearTimeout(this.#timer);
    this.#stop.removeEventListener("abort", this.#abort);
    this.#receiver.unawaited?.removeEventListener("abort", this.#unref);
    return true;
  }
}

module.exports = { Exchange, failIfEnded };
