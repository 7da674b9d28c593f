import Fastify from "fastify";
import { Client, fastifyHook } from "quorate";
import { customerOf } from "./customers.js";
import { once, orderId } from "./orders.js";
import { makeReport } from "./reports.js";

export const client = new Client({ url: process.env.QUORATE_URL });
/** @type {import("fastify").preHandlerHookHandler} */
export const bill = fastifyHook({
  client,
  key: customerOf,
  limits: [{ policy: "monthly" }, { policy: "burst" }, { policy: "service", key: () => "everyone" }],
  requestId: orderId,
  refundOn: (status) => status >= 400,
});

export const app = Fastify();
const body = { type: "object", required: ["topic"], properties: { topic: { type: "string" } } };
// `preHandler` runs after the body has been parsed and validated.
app.post("/reports", { schema: { body }, preHandler: bill }, async (request) => {
  const { topic } = /** @type {{ topic: string }} */ (request.body);
  return once(customerOf(request), orderId(request), () => makeReport(topic));
});

if (process.argv[1] === import.meta.filename) await app.listen({ port: Number(process.env.PORT ?? 3000), host: "127.0.0.1" });
