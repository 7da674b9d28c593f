// Sends one request over `node:http` or `node:https`, where a tracer sees it and can add its headers.
"use strict";
/** @import { Stop } from "../stop.js" */
/** @import { Receiver, Target } from "./endpoint.js" */
/** @import { Carrier } from "./exchange.js" */

const { IDLE_TIMEOUT_MS, MAX_IDLE_CONNECTIONS } = require("./bounds.js");
const { Exchange, failIfEnded } = require("./exchange.js");
const { builtin, captureContext } = require("./runtime.js");

/**
 * The pool of each protocol. Its idle connections do not keep the process alive.
 * @type {Record<string, unknown>}
 */
const agents = {};
/** @type {WeakMap<object, number>} */
const idleSince = new WeakMap();

/**
 * @param {Target} target
 * @param {string} route
 * @param {Readonly<Record<string, string>>} headers
 * @param {string} body
 * @param {Stop} stop Closes the connection.
 * @param {Receiver} receiver
 * @returns {void}
 */
function postOverNodeHttp(target, route, headers, body, stop, receiver) {
  if (failIfEnded(stop, receiver)) return;
  const { protocol, hostname, port, path } = target;
  const http = builtin(protocol === "https:" ? "node:https" : "node:http");
  agents[protocol] ??= new http.Agent({ keepAlive: true, timeout: IDLE_TIMEOUT_MS, maxFreeSockets: MAX_IDLE_CONNECTIONS });
  /** @type {any} */
  let request;
  try {
    request = http.request({ method: "POST", hostname, port, path: path + route, headers, agent: agents[protocol] });
  } catch (error) {
    return receiver.fail(error, false);
  }
  const context = captureContext();
  /** @type {Carrier} */
  const carrier = {
    get isReused() {
      return request.reusedSocket;
    },
    socket: undefined,
    write: () => request.end(body),
    close: () => request.destroy(),
    resend: () => context.runInAsyncScope(() => postOverNodeHttp(target, route, headers, body, stop, receiver)),
  };
  const exchange = new Exchange(carrier, stop, receiver);
  const fail = (/** @type {unknown} */ cause) => exchange.fail(cause);
  request.on("error", fail);
  request.on("socket", (/** @type {any} */ socket) => {
    carrier.socket = socket;
    if (!carrier.isReused) socket.setNoDelay(true).once(protocol === "https:" ? "secureConnect" : "connect", () => exchange.write());
    // The pool's own timer is late if the process was suspended.
    else if (performance.now() - (idleSince.get(socket) ?? -Infinity) > IDLE_TIMEOUT_MS) fail(undefined);
    exchange.attach();
  });
  request.on("response", (/** @type {any} */ response) => {
    if (!exchange.expectResponse()) return;
    exchange.start(response.statusCode, response.headers);
    response.setEncoding("utf8").on("error", fail);
    response.on("data", (/** @type {string} */ text) => {
      exchange.read(text);
      if (!response.complete) exchange.awaitRest();
    });
    response.on("end", () => {
      idleSince.set(carrier.socket, performance.now());
      exchange.end();
    });
  });
}

module.exports = { postOverNodeHttp };
