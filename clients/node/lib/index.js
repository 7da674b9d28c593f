"use strict";

const { addressKey } = require("./address.js");
const { apiKey } = require("./api-key.js");
const { Client } = require("./client.js");
const { QuorateError } = require("./error.js");
const { expressMiddleware } = require("./express.js");
const { fastifyHook } = require("./fastify.js");
const { honoMiddleware } = require("./hono.js");
const { withLockout } = require("./lockout.js");
const { nestGuard } = require("./nest.js");
const { requestLimiter } = require("./request-limiter.js");
const { parseRetryAfter } = require("./retry-after.js");
const { QuorateStore } = require("./store.js");

/** @satisfies {Record<keyof typeof import("../types.d.ts"), unknown>} */
module.exports = { Client, QuorateError, QuorateStore, addressKey, apiKey, expressMiddleware, fastifyHook, honoMiddleware, nestGuard, parseRetryAfter, requestLimiter, withLockout };
