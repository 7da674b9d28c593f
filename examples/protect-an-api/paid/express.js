import { promisify } from "node:util";
import express from "express";
import { Client, expressMiddleware } from "quorate";
import { customerOf } from "./customers.js";
import { drain, idempotencyKey, once } from "./orders.js";
import { makeReport } from "./reports.js";

export const client = new Client({ url: process.env.QUORATE_URL });
const limits = [{ policy: "monthly" }, { policy: "burst" }, { policy: "service", key: () => "everyone" }];
export const bill = expressMiddleware({ client, limits, key: customerOf, requestId: idempotencyKey, refundOn: (status) => status >= 400 });

export const app = express();
app.post("/reports", express.json(), bill, async (request, response) => {
  const topic = request.body?.topic;
  if (typeof topic !== "string") return response.status(422).json({ error: "Send a topic" });
  response.json(await once(customerOf(request), response.locals.quorate.requestId, () => makeReport(topic)));
});

if (process.argv[1] === import.meta.filename) {
  const server = app.listen(Number(process.env.PORT ?? 3000), "127.0.0.1");
  process.once("SIGTERM", () => drain(() => promisify(server.close).call(server), client));
}
