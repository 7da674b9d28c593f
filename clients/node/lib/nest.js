// A guard for NestJS, on either of its adapters.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { EXPRESS } = require("./express.js");
const { FASTIFY } = require("./fastify.js");
const { limiter } = require("./middleware.js");

/** @type {typeof Api.nestGuard} */
function nestGuard(settings) {
  const onExpress = limiter("nestGuard", settings, EXPRESS);
  const onFastify = limiter("nestGuard", settings, FASTIFY);
  return {
    async canActivate(context) {
      const type = context.getType();
      if (type !== "http") {
        const advice = "put nestGuard only on HTTP controllers; limit a GraphQL endpoint with expressMiddleware or fastifyHook, and call the client elsewhere";
        throw new TypeError(`nestGuard cannot check a call of the type ${type}; ${advice}`);
      }
      const http = context.switchToHttp();
      const response = /** @type {object} */ (http.getResponse());
      const limit = "raw" in response ? onFastify : onExpress;
      if (await limit(http.getRequest(), response)) return true;
      // The refusal has been sent. After `false` or an exception, the application's exception filters would answer again.
      return new Promise(() => {});
    },
  };
}

module.exports = { nestGuard };
