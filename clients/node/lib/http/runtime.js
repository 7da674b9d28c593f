// Decides whether requests may bypass `fetch`. They may only on Node, and only if the program has not changed what `fetch` does.
"use strict";

/** @type {any} */
const globals = globalThis;
const isNode = Boolean(globals.process?.versions?.undici) && !globals.Deno && !globals.Bun;
/** The places of undici's global dispatcher, before and since its version 8. */
const DISPATCHER_1 = Symbol.for("undici.globalDispatcher.1");
const DISPATCHER_2 = Symbol.for("undici.globalDispatcher.2");
const CLIENT_EVENTS = ["request.created", "request.start", "request.error", "response.finish"];

/**
 * Returns a module of Node, if there is one. A bundler for another runtime would fail on a `require`.
 * @param {string} name
 * @returns {any}
 */
function builtin(name) {
  return isNode ? globals.process.getBuiltinModule?.(name) : undefined;
}

const http = builtin("node:http");
const https = globals.process?.versions?.openssl ? builtin("node:https") : undefined;
const scheduler = builtin("node:timers/promises")?.scheduler;
const AsyncResource = builtin("node:async_hooks")?.AsyncResource;

/**
 * Waits until the pending I/O callbacks have run. Fake timers replace every `setImmediate`, but not `scheduler.yield`.
 * @returns {Promise<void>}
 */
function nextTurn() {
  return scheduler ? scheduler.yield() : new Promise((resolve) => setTimeout(resolve));
}

/** @typedef {{ runInAsyncScope: (task: () => void) => void }} Context */

/**
 * Returns the caller's async context, in which tracers find the parent of a request.
 * @returns {Context}
 */
function captureContext() {
  return AsyncResource ? new AsyncResource("quorate") : { runInAsyncScope: (task) => task() };
}

/**
 * Returns `test` with a cache of its latest result.
 * @param {(value: any) => boolean} test
 * @returns {(value: any) => boolean}
 */
function cached(test) {
  /** @type {unknown} */
  let latest;
  let result = test(undefined);
  return (value) => {
    if (value !== latest) result = test(value);
    latest = value;
    return result;
  };
}

/**
 * @param {unknown} value
 * @returns {string}
 */
function source(value) {
  return typeof value === "function" ? Function.prototype.toString.call(value) : "";
}

/**
 * Returns whether `dispatcher` is absent, or an `Agent` without settings, as the first use of `fetch` installs it. An agent
 * whose internals are unknown counts as configured.
 * @param {any} dispatcher
 * @returns {boolean}
 */
function isDefault(dispatcher) {
  if (!dispatcher) return true;
  if (dispatcher.constructor?.name !== "Agent" || dispatcher.dispatch !== Object.getPrototypeOf(dispatcher).dispatch) return false;
  const fields = new Map(Object.getOwnPropertySymbols(dispatcher).map((symbol) => [symbol.description, dispatcher[symbol]]));
  if (fields.get("factory")?.name !== "defaultFactory" || !fields.get("options")) return false;
  return Object.values(fields.get("options")).every((value) => value === undefined || value === Infinity);
}

// The source also shows a replacement that was made before this module was loaded.
const isOwnFetch = cached((value) => source(value).includes("internal/deps/undici"));
// A patch could send requests to a proxy or a mock that `fetch` bypasses. Tracers, which only watch, set `__wrapped`.
const isOwnRequest = cached((value) => source(value).includes("new ClientRequest(url, options, cb)") || value?.__wrapped === true);
const isDefault1 = cached((value) => isDefault(value) || (value.constructor?.name === "Dispatcher1Wrapper" && DISPATCHER_2 in globals));
const isDefault2 = cached(isDefault);

/**
 * Returns whether `node:http` reaches a gateway in the same way as `fetch`. Node's proxy from the environment is a dispatcher too.
 * @returns {boolean}
 */
function canBypassFetch() {
  return isOwnRequest(http?.request) && isOwnFetch(globals.fetch) && isDefault1(globals[DISPATCHER_1]) && isDefault2(globals[DISPATCHER_2]);
}

const channels = CLIENT_EVENTS.map((name) => builtin("node:diagnostics_channel")?.channel(`http.client.${name}`));

/**
 * Returns a test of whether `owner[name]` is still Node's own, which has one of `marks` in its source. In doubt, it is not.
 * @param {any} owner
 * @param {string} name
 * @param {...string} marks
 * @returns {() => boolean}
 */
function unpatched(owner, name, ...marks) {
  // Sentry makes its wrappers show the original's source.
  const isOwn = cached((value) => !value?.__wrapped && !value?.__sentry_original__ && marks.some((mark) => source(value).includes(mark)));
  return () => !owner || isOwn(owner[name]);
}

/** The places where tracers, proxy agents and patches for a private CA hook in. */
const HOOKS = [
  unpatched(http, "request", "new ClientRequest("),
  unpatched(https, "request", "ClientRequest"),
  unpatched(http?.ClientRequest.prototype, "_storeHeader", "processHeader("),
  unpatched(http?.ClientRequest.prototype, "onSocket", "onSocketNT"),
  unpatched(http?.ClientRequest.prototype, "end", "_implicitHeader"),
  unpatched(http?.Agent.prototype, "addRequest", "freeSockets"),
  unpatched(http?.Agent.prototype, "createConnection", "normalizeArgs(args)", "kProxyConfig"),
  unpatched(https?.Agent.prototype, "createConnection", "_getSession"),
];

/**
 * Returns whether anything watches or changes the requests of `node:http` or `node:https`.
 * @returns {boolean}
 */
function isTraced() {
  return !HOOKS.every((isUnpatched) => isUnpatched()) || channels.some((channel) => channel?.hasSubscribers);
}

module.exports = { builtin, canBypassFetch, captureContext, isTraced, nextTurn };
