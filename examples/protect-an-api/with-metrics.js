// Runs one of the Node applications with the route /metrics: `node with-metrics.js express|fastify|hono|nestjs`.
import { createServer } from "node:http";
import { createMetrics } from "./metrics.js";

const { registry, onDecision } = createMetrics();

/** @type {Record<string, () => Promise<import("node:http").RequestListener>>} */
const APPLICATIONS = {
  async express() {
    return (await import("./express/app.js")).createApp(onDecision);
  },
  async fastify() {
    const app = await (await import("./fastify/app.js")).createApp(onDecision);
    await app.ready();
    return app.routing;
  },
  async hono() {
    const { getRequestListener } = await import("@hono/node-server");
    return getRequestListener((await import("./hono/app.js")).createApp(onDecision).fetch);
  },
  async nestjs() {
    /** @type {typeof import("./nestjs/app.js")} */
    const { createApp } = await import(new URL("dist/app.js", import.meta.url).href);
    const app = await (await createApp(onDecision)).init();
    return app.getHttpAdapter().getInstance();
  },
};

const name = process.argv[2] ?? "";
if (!Object.hasOwn(APPLICATIONS, name)) throw new Error("usage: node with-metrics.js express|fastify|hono|nestjs");
const application = await APPLICATIONS[name]();

const server = createServer(async (request, response) => {
  if (request.url !== "/metrics") return application(request, response);
  response.setHeader("content-type", registry.contentType).end(await registry.metrics());
}).listen(Number(process.env.PORT ?? 3000), process.env.HOST ?? "127.0.0.1");

process.once("SIGTERM", () => {
  server.close();
  setInterval(() => server.closeIdleConnections(), 100).unref();
});
