// The connections to one origin, which all clients share. Each has one request at a time.
//
// `node:http` would make two streams and a dozen listeners for each request, which take longer than the gateway's answer.
"use strict";
/** @import { Stop } from "../stop.js" */
/** @import { Receiver, Target } from "./endpoint.js" */

const { CONNECT_TIMEOUT_MS, DRAIN_TIMEOUT_MS, IDLE_TIMEOUT_MS, MAX_IDLE_CONNECTIONS, MAX_RESPONSE_CHARACTERS } = require("./bounds.js");
const { ResponseParser } = require("./response-parser.js");
const { builtin, nextTurn } = require("./runtime.js");

/** The client closes this long before the idle timeout that a server has announced. */
const KEEP_ALIVE_MARGIN_MS = 1000;

/** Each read is copied at once, so all connections share it. */
const readBuffer = builtin("node:buffer")?.Buffer.allocUnsafeSlow(64 * 1024);
/** @type {Map<string, Pool>} */
const pools = new Map();

/** @type {() => Error} */
const hangUp = () => Object.assign(new Error("socket hang up"), { code: "ECONNRESET" });

/** One request on one connection. */
class Exchange {
  #link;
  #request;
  #stop;
  #receiver;
  #parser = new ResponseParser(this);
  #isSent = false;
  #needsMore = true;
  #characters = 0;
  #idleTimeoutMs = IDLE_TIMEOUT_MS;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #abort = () => this.fail(undefined);
  #unref = () => void this.#link.socket.unref();

  /**
   * @param {Link} link
   * @param {string} request
   * @param {Stop} stop
   * @param {Receiver} receiver
   */
  constructor(link, request, stop, receiver) {
    this.#link = link;
    this.#request = request;
    this.#stop = stop;
    this.#receiver = receiver;
    stop.addEventListener("abort", this.#abort);
    receiver.unawaited?.addEventListener("abort", this.#unref);
    if (receiver.unawaited?.aborted) this.#unref();
    else link.socket.ref();
    if (!link.isReused) this.#timer = setTimeout(() => this.fail(new Error(`no connection in ${CONNECT_TIMEOUT_MS} ms`)), CONNECT_TIMEOUT_MS);
  }

  /** @returns {void} */
  write() {
    const { exchange, socket } = this.#link;
    if (exchange !== this) return;
    if (this.#receiver.unsentStop?.aborted) return this.fail(new Error("the call has ended"));
    if (!socket.writable) return this.fail(new Error("the connection is closed"));
    clearTimeout(this.#timer);
    this.#isSent = true;
    socket.write(this.#request);
  }

  /**
   * @param {string} bytes
   * @returns {void}
   */
  feed(bytes) {
    // Some proxies send a 408 when they close an idle connection.
    if (!this.#isSent) return this.fail(new Error("the response came before the request"));
    const neededMore = this.#needsMore;
    try {
      this.#parser.feed(bytes);
    } catch (error) {
      return this.fail(error);
    }
    if (this.#parser.isDone) this.#end();
    else if (neededMore && !this.#needsMore) this.#timer = setTimeout(this.#abort, DRAIN_TIMEOUT_MS);
  }

  /** @type {Receiver["start"]} */
  start(status, headers) {
    const seconds = headers["keep-alive"]?.match(/timeout=(\d+)/)?.[1];
    if (seconds) this.#idleTimeoutMs = Math.min(IDLE_TIMEOUT_MS, Number(seconds) * 1000 - KEEP_ALIVE_MARGIN_MS);
    this.#receiver.start(status, headers);
  }

  /** @param {string} text */
  read(text) {
    this.#characters += text.length;
    if (this.#characters > MAX_RESPONSE_CHARACTERS) throw new Error("the response is too large");
    this.#needsMore &&= this.#receiver.read(text);
  }

  /** Handles the orderly end of the connection. */
  hangUp() {
    if (this.#parser.endsWithConnection) this.#end();
    else this.fail(hangUp());
  }

  /** @param {unknown} cause */
  fail(cause) {
    if (!this.#finish()) return;
    this.#link.close();
    if (this.#link.isReused && !this.#isSent) this.#link.pool.send(this.#request, this.#stop, this.#receiver);
    else this.#receiver.fail(cause, this.#isSent);
  }

  #end() {
    if (!this.#finish()) return;
    // A server may answer before it has read the whole request.
    if (this.#parser.keepsAlive && this.#link.socket.writableLength === 0) this.#link.release(this.#idleTimeoutMs);
    else this.#link.close();
    this.#receiver.end();
  }

  /** @returns {boolean} False if the exchange has already ended. */
  #finish() {
    if (this.#link.exchange !== this) return false;
    this.#link.exchange = undefined;
    clearTimeout(this.#timer);
    this.#stop.removeEventListener("abort", this.#abort);
    this.#receiver.unawaited?.removeEventListener("abort", this.#unref);
    return true;
  }
}

/** One connection. */
class Link {
  /** @type {Exchange | undefined} */
  exchange;
  isReused = false;
  idleSince = 0;
  idleTimeoutMs = 0;

  /**
   * @param {Pool} pool
   * @param {Target} target
   */
  constructor(pool, { protocol, hostname: host, port }) {
    this.pool = pool;
    const callback = (/** @type {number} */ length) => (this.exchange ? this.exchange.feed(readBuffer.toString("latin1", 0, length)) : this.close());
    const net = builtin("node:net");
    const isTls = protocol === "https:";
    const options = { host, port: port ?? (isTls ? 443 : 80), onread: { buffer: readBuffer, callback } };
    const tlsOptions = { servername: net.isIP(host) ? undefined : host, session: pool.session };
    this.socket = isTls ? builtin("node:tls").connect({ ...options, ...tlsOptions }) : net.connect(options);
    // Node checks no name in a resumed session, so only a verified one may be kept.
    this.socket.on("session", (/** @type {Uint8Array} */ session) => this.socket.authorized && (pool.session = session));
    this.socket.setNoDelay(true).setTimeout(IDLE_TIMEOUT_MS);
    this.socket.once(isTls ? "secureConnect" : "connect", () => this.exchange?.write());
    this.socket.on("timeout", () => this.exchange ?? this.close());
    this.socket.on("end", () => (this.exchange ? this.exchange.hangUp() : this.close()));
    this.socket.on("error", (/** @type {Error} */ error) => {
      pool.session = undefined;
      this.exchange?.fail(error);
    });
    this.socket.on("close", () => (this.exchange ? this.exchange.fail(hangUp()) : this.close()));
  }

  /** @param {number} idleTimeoutMs */
  release(idleTimeoutMs) {
    if (idleTimeoutMs <= 0 || this.pool.idle.length >= MAX_IDLE_CONNECTIONS) return this.close();
    this.isReused = true;
    this.idleSince = performance.now();
    this.idleTimeoutMs = idleTimeoutMs;
    // An idle connection does not keep the process alive.
    this.socket.unref();
    this.pool.idle.push(this);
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
    if (stop.aborted || receiver.unsentStop?.aborted) return receiver.fail(undefined, false);
    const now = performance.now();
    let link;
    // A connection's own timer is late if the process was suspended.
    while ((link = this.idle.pop()) && now - link.idleSince > link.idleTimeoutMs) link.close();
    try {
      link ??= new Link(this, this.#target);
    } catch (error) {
      return receiver.fail(error, false);
    }
    const exchange = (link.exchange = new Exchange(link, request, stop, receiver));
    // The gateway may have closed the connection while the event loop was busy.
    if (link.isReused) void nextTurn().then(() => exchange.write());
  }
}

module.exports = { Pool };
