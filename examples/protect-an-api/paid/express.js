import express from "express";
import { Client, expressMiddleware } from "quorate";
import { customerOf } from "./customers.js";
import { once, orderId } from "./orders.js";
import { makeReport } from "./reports.js";

export const client = new Client({ url: process.env.QUORATE_URL });
export const bill = expressMiddleware({
  client,
  key: (/** @type {express.Request} */ request) => customerOf(request),
  limits: [{ policy: "monthly" }, { policy: "burst" }, { policy: "service", key: () => "everyone" }],
  requestId: orderId,
  refundOn: (status) => status >= 400,
});

export const app = express();
app.post("/reports", express.json(), bill, async (request, response) => {
  const topic = request.body?.topic;
  if (typeof topic !== "string") return response.status(422).json({ error: "Send a topic" });
  response.json(await once(customerOf(request), orderId(request), () => makeReport(topic)));
});

if (process.argv[1] === import.meta.filename) app.listen(Number(process.env.PORT ?? 3000), "127.0.0.1");
