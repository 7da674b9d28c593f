// The same application in each framework, behind a trusted proxy on this machine.
"use strict";

const Fastify = require("fastify");
const { expressMiddleware, requestLimiter } = require("..");
const { serve } = require("./cluster.js");

/**
 * Serves an application with one middleware for each item of `stack`, and returns its URL.
 * @typedef {(test: import("node:test").TestContext, ...stack: import("..").RequestLimiterOptions<any>[]) => Promise<string>} Start
 */

const PROXIES = "127.0.0.1, 10.0.0.0/8";

/** @type {(express: typeof import("express")) => Start} */
const withExpress = (express) => (test, ...stack) => {
  const app = express().set("env", "test").set("trust proxy", PROXIES);
  return serve(test, app.use(stack.map(expressMiddleware), (_, response) => response.end()));
};

/** @type {Start} */
function withFastify(test, ...stack) {
  const app = Fastify({ trustProxy: PROXIES, forceCloseConnections: true });
  for (const limit of stack.map(requestLimiter)) {
    app.addHook("onRequest", async (request, reply) => {
      const admission = await limit(request, reply);
      reply.headers(admission.headers);
      if (!admission.allowed) return reply.code(admission.status).send(admission.body);
    });
  }
  test.after(() => app.close());
  return app.get("/*", async () => "").listen({ host: "127.0.0.1", port: 0 });
}

/** @type {[string, Start][]} */
const FRAMEWORKS = [
  ["Express 4", withExpress(require("express4"))],
  ["Express 5", withExpress(require("express"))],
  ["Fastify", withFastify],
];

module.exports = { FRAMEWORKS };
