// Presents Hono's context as a `Request` of `fetch` that has a peer.
//
// Invariant: a context has one such request, although middleware such as `bodyLimit` replaces the context's own.
"use strict";

/** Hono keeps a body in the form in which it was first read. The forms that lose the least come first. */
const CACHED_FORMS = ["arrayBuffer", "blob", "text", "formData", "json"];

class HonoRequest {
  [Symbol.toStringTag] = "Request";

  /** @param {any} context */
  constructor(context) {
    const { env, req } = context;
    const server = env?.server ?? env;
    this.context = context;
    this.method = req.method;
    this.url = req.url;
    // @hono/node-server passes the request and the response of `node:http` or `node:http2`.
    this.raw = server?.incoming;
    this.outgoing = server?.outgoing;
    this.socket = this.raw?.socket;
    // Deno and Bun have no socket.
    this.ip = env?.remoteAddr?.hostname ?? server?.requestIP?.(req.raw)?.address;
  }

  get headers() {
    return this.context.req.raw.headers;
  }

  get signal() {
    return this.context.req.raw.signal;
  }

  get user() {
    return this.context.get("user") ?? this.context.get("jwtPayload");
  }

  get bodyUsed() {
    return this.context.req.raw.bodyUsed;
  }

  clone() {
    return this.context.req.raw.clone();
  }

  /** @returns {unknown} The body that the application has read through Hono, or a promise of it. */
  cachedBody() {
    const { bodyCache } = this.context.req;
    return CACHED_FORMS.map((form) => bodyCache[form]).find((body) => body !== undefined);
  }
}

/** @type {WeakMap<object, HonoRequest>} */
const requests = new WeakMap();

/**
 * Returns the request of Hono's context, and anything else as it is.
 * @param {any} source
 * @returns {any}
 */
function requestOf(source) {
  if (typeof source?.newResponse !== "function" || !source.req?.raw) return source;
  if (!requests.has(source)) requests.set(source, new HonoRequest(source));
  return requests.get(source);
}

module.exports = { requestOf };
