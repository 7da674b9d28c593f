import Fastify from "fastify";
import { Client, fastifyHook } from "quorate";
import { customerOf } from "./customers.js";
import { drain, idempotencyKey, once } from "./orders.js";
import { makeReport } from "./reports.js";

export const client = new Client({ url: process.env.QUORATE_URL });
const limits = [{ policy: "monthly" }, { policy: "burst" }, { policy: "service", key: () => "everyone" }];
export const bill = fastifyHook({ client, limits, key: customerOf, requestId: idempotencyKey, refundOn: (status) => status >= 400 });

export const app = Fastify();
const body = { type: "object", required: ["topic"], properties: { topic: { type: "string" } } };
// `preHandler` runs after the body has been parsed and validated.
app.post("/reports", { schema: { body }, preHandler: bill }, async (request) => {
  const { topic } = /** @type {{ topic: string }} */ (request.body);
  return once(customerOf(request), request.quorate?.requestId, () => makeReport(topic));
});

if (process.argv[1] === import.meta.filename) {
  await app.listen({ port: Number(process.env.PORT ?? 3000), host: "127.0.0.1" });
  process.once("SIGTERM", () => drain(() => app.close(), client));
}
