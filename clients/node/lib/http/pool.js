// The connections to one origin, which all clients share. Each has one request at a time.
//
// `node:http` would make two streams and a dozen listeners for each request, which take longer than the gateway's answer.
"use strict";
/** @import { Stop } from "../stop.js" */
/** @import { Receiver, Target } from "./endpoint.js" */
/** @import { Carrier } from "./exchange.js" */

const { IDLE_TIMEOUT_MS, MAX_IDLE_CONNECTIONS } = require("./bounds.js");
const { Exchange, failIfEnded } = require("./exchange.js");
const { ResponseParser } = require("./response-parser.js");
const { builtin } = require("./runtime.js");

/** The client closes this long before the idle timeout that a server has announced. */
const KEEP_ALIVE_MARGIN_MS = 1000;

/** Each read is copied at once, so all connections share it. */
const readBuffer = builtin("node:buffer")?.Buffer.allocUnsafeSlow(64 * 1024);
/** @type {Map<string, Pool>} */
const pools = new Map();

/** @type {() => Error} */
const hangUp = () => Object.assign(new Error("socket hang up"), { code: "ECONNRESET" });

/** One connection. It is the carrier of one exchange after another. */
class Link {
  /** @type {{ request: string, exchange: Exchange, parser: ResponseParser } | undefined} */
  #busy;
  isReused = false;
  idleSince = 0;
  idleTimeoutMs = IDLE_TIMEOUT_MS;

  /**
   * @param {Pool} pool
   * @param {Target} target
   */
  constructor(pool, { protocol, hostname: host, port }) {
    this.pool = pool;
    const callback = (/** @type {number} */ length) => this.#feed(readBuffer.toString("latin1", 0, length));
    const net = builtin("node:net");
    const isTls = protocol === "https:";
    const options = { host, port: port ?? (isTls ? 443 : 80), onread: { buffer: readBuffer, callback } };
    const tlsOptions = { servername: net.isIP(host) ? undefined : host, session: pool.session };
    this.socket = isTls ? builtin("node:tls").connect({ ...options, ...tlsOptions }) : net.connect(options);
    // Node checks no name in a resumed session, so only a verified one may be kept.
    this.socket.on("session", (/** @type {Uint8Array} */ session) => this.socket.authorized && (pool.session = session));
    this.socket.setNoDelay(true).setTimeout(IDLE_TIMEOUT_MS);
    this.socket.once(isTls ? "secureConnect" : "connect", () => this.#busy?.exchange.write());
    this.socket.on("timeout", () => this.#busy ?? this.close());
    this.socket.on("end", () => (this.#busy?.parser.endsWithConnection ? this.#end() : this.#fail(hangUp())));
    this.socket.on("error", (/** @type {Error} */ error) => {
      pool.session = undefined;
      this.#fail(error);
    });
    this.socket.on("close", () => this.#fail(hangUp()));
  }

  /** @type {Pool["send"]} */
  send(request, stop, receiver) {
    const exchange = new Exchange(this, stop, receiver);
    this.#busy = { request, exchange, parser: new ResponseParser(exchange) };
    exchange.attach();
  }

  /** @returns {void} */
  write() {
    this.socket.write(this.#busy?.request);
  }

  /** @type {Carrier["resend"]} */
  resend(stop, receiver) {
    if (this.#busy) this.pool.send(this.#busy.request, stop, receiver);
  }

  /**
   * @param {string} bytes
   * @returns {void}
   */
  #feed(bytes) {
    if (!this.#busy) return this.close();
    const { exchange, parser } = this.#busy;
    if (!exchange.expectResponse()) return;
    try {
      parser.feed(bytes);
    } catch (error) {
      return exchange.fail(error);
    }
    if (parser.isDone) this.#end();
    else exchange.awaitRest();
  }

  /**
   * @param {unknown} cause
   * @returns {void}
   */
  #fail(cause) {
    if (this.#busy) this.#busy.exchange.fail(cause);
    else this.close();
  }

  /**
   * Ends the exchange, and returns the connection to the pool if it can take another.
   * @returns {void}
   */
  #end() {
    this.#busy?.parser.end();
    if (!this.#busy || this.#busy.exchange.isFinished) return;
    const { exchange, parser } = this.#busy;
    this.#busy = undefined;
    this.idleTimeoutMs = Math.min(IDLE_TIMEOUT_MS, parser.idleTimeoutMs - KEEP_ALIVE_MARGIN_MS);
    // A server may answer before it has read the whole request.
    const isReusable = parser.keepsAlive && this.socket.writableLength === 0 && this.idleTimeoutMs > 0;
    if (isReusable && this.pool.idle.length < MAX_IDLE_CONNECTIONS) {
      this.isReused = true;
      this.idleSince = performance.now();
      // An idle connection does not keep the process alive.
      this.socket.unref();
      this.pool.idle.push(this);
    } else {
      this.close();
    }
    exchange.end();
  }

  /** @returns {void} */
  close() {
    this.socket.destroy();
    const index = this.pool.idle.indexOf(this);
    if (index >= 0) this.pool.idle.splice(index, 1);
  }
}

class Pool {
  #target;
  /**
   * The connection that was used last is last.
   * @type {Link[]}
   */
  idle = [];
  /**
   * The latest TLS session, which a new connection resumes.
   * @type {Uint8Array | undefined}
   */
  session;

  /** @param {Target} target */
  constructor(target) {
    this.#target = target;
  }

  /**
   * @param {string} origin
   * @param {Target} target
   * @returns {Pool}
   */
  static of(origin, target) {
    const pool = pools.get(origin) ?? new Pool(target);
    pools.set(origin, pool);
    return pool;
  }

  /**
   * @param {string} request All its bytes.
   * @param {Stop} stop
   * @param {Receiver} receiver
   * @returns {void}
   */
  send(request, stop, receiver) {
    if (failIfEnded(stop, receiver)) return;
    const now = performance.now();
    let link;
    // A connection's own timer is late if the process was suspended.
    while ((link = this.idle.pop()) && now - link.idleSince > link.idleTimeoutMs) link.close();
    try {
      link ??= new Link(this, this.#target);
    } catch (error) {
      return receiver.fail(error, false);
    }
    link.send(request, stop, receiver);
  }
}

module.exports = { Pool };
