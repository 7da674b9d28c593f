// A hook for Fastify.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Framework } from "./middleware.js" */

const { middleware } = require("./middleware.js");

/** @type {Framework} */
const FASTIFY = {
  raw: (reply) => reply.raw,
  isRouted: (request) => !request.is404,
  setHeaders(reply, headers) {
    // Fastify would ignore the headers and skip the handler, and the grant would stay charged.
    if (reply.sent) throw new Error("the request was answered while its rate limit was being checked");
    reply.headers(headers);
  },
  refuse(reply, { status, body }) {
    // Fastify adds a charset to the content type of a string, which no other framework's refusal has.
    reply.code(status).send(new TextEncoder().encode(body));
  },
  expose(request, _, grant) {
    request.quorate = grant;
  },
};

/** @type {typeof Api.fastifyHook} */
function fastifyHook(settings) {
  return middleware("fastifyHook", settings, FASTIFY);
}

module.exports = { FASTIFY, fastifyHook };
