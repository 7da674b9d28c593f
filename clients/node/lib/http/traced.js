// Sends one request over `node:http` or `node:https`, where a tracer sees it and can add its headers.
"use strict";
/** @import { Stop } from "../stop.js" */
/** @import { Receiver, Target } from "./endpoint.js" */

const { CONNECT_TIMEOUT_MS, DRAIN_TIMEOUT_MS, IDLE_TIMEOUT_MS, MAX_IDLE_CONNECTIONS, MAX_RESPONSE_CHARACTERS } = require("./bounds.js");
const { builtin, captureContext, nextTurn } = require("./runtime.js");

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
function postTraced(target, route, headers, body, stop, receiver) {
  if (stop.aborted || receiver.unsentStop?.aborted) return receiver.fail(undefined, false);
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
  let isSent = false;
  let isFinished = false;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  const unref = () => request.socket.unref();
  const finish = () => {
    isFinished = true;
    clearTimeout(timer);
    stop.removeEventListener("abort", fail);
    receiver.unawaited?.removeEventListener("abort", unref);
  };
  /** @type {(cause?: unknown) => void} */
  const fail = (cause) => {
    if (isFinished) return;
    finish();
    request.destroy();
    if (request.reusedSocket && !isSent) context.runInAsyncScope(() => postTraced(target, route, headers, body, stop, receiver));
    else receiver.fail(cause, isSent);
  };
  const write = () => {
    if (isFinished) return;
    if (receiver.unsentStop?.aborted) return fail(new Error("the call has ended"));
    if (!request.socket.writable || request.socket.readableEnded) return fail(new Error("the connection is closed"));
    clearTimeout(timer);
    isSent = true;
    request.end(body);
  };
  stop.addEventListener("abort", fail);
  request.on("error", fail);
  request.on("socket", (/** @type {any} */ socket) => {
    if (isFinished) return;
    if (receiver.unawaited?.aborted) unref();
    else receiver.unawaited?.addEventListener("abort", unref);
    if (!request.reusedSocket) {
      timer = setTimeout(fail, CONNECT_TIMEOUT_MS, new Error(`no connection in ${CONNECT_TIMEOUT_MS} ms`));
      socket.setNoDelay(true).once(protocol === "https:" ? "secureConnect" : "connect", write);
      return;
    }
    // The pool's own timer is late if the process was suspended.
    const idleMs = performance.now() - (idleSince.get(socket) ?? -Infinity);
    if (idleMs > IDLE_TIMEOUT_MS) return fail();
    // The gateway may have closed the connection while the event loop was busy.
    void nextTurn().then(write);
  });
  request.on("response", (/** @type {any} */ response) => {
    // Some proxies send a 408 when they close an idle connection.
    if (!isSent) return fail(new Error("the response came before the request"));
    const { socket } = response;
    let characters = 0;
    let needsMore = true;
    receiver.start(response.statusCode, response.headers);
    response.setEncoding("utf8").on("error", fail);
    response.on("data", (/** @type {string} */ text) => {
      if (isFinished || !needsMore) return;
      characters += text.length;
      if (characters > MAX_RESPONSE_CHARACTERS) return fail(new Error("the response is too large"));
      needsMore = receiver.read(text);
      if (!needsMore && !response.complete) timer = setTimeout(fail, DRAIN_TIMEOUT_MS);
    });
    response.on("end", () => {
      if (isFinished) return;
      finish();
      idleSince.set(socket, performance.now());
      receiver.end();
    });
  });
}

module.exports = { postTraced };
