// Middleware for Express.
"use strict";
/** @import * as Api from "../types.d.ts" */
/** @import { Framework } from "./middleware.js" */

const { middleware } = require("./middleware.js");

/** @type {Framework} */
const EXPRESS = {
  raw: (response) => response,
  isRouted: (request) => request.route !== undefined,
  setHeaders(response, headers) {
    for (const name of Object.keys(headers)) response.setHeader(name, headers[name]);
  },
  refuse(response, { status, body }) {
    response.statusCode = status;
    response.end(body);
  },
  expose(_, response, grant) {
    if (response.locals) response.locals.quorate = grant;
  },
};

/** @type {typeof Api.expressMiddleware} */
function expressMiddleware(settings) {
  return middleware("expressMiddleware", settings, EXPRESS);
}

module.exports = { EXPRESS, expressMiddleware };
