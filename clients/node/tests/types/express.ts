// Programs that must compile with the types of Express 4 and 5.
import express, { type Request, type RequestHandler } from "express";
import { slowDown } from "express-slow-down";
import { Client, QuorateStore, addressKey, expressMiddleware } from "quorate";

const client = new Client({ token: process.env.TOKEN });
const kept = expressMiddleware({
  client,
  policy: async (request) => request.get("x-plan"),
  cost: async (request) => request.path.length,
  skip: async (request) => request.method === "OPTIONS",
});
export const declared: RequestHandler = expressMiddleware({ client, policy: "p", key: (request) => request.user?.id });

express()
  .use(kept, slowDown({ store: new QuorateStore({ client }) }))
  .use(expressMiddleware({ client, policy: "p" }))
  .use(expressMiddleware({ client, policy: "p", key: addressKey }))
  .use(expressMiddleware({ client, policy: "p", key: addressKey, skip: (request) => request.path === "/health" }))
  .use("/a", expressMiddleware({ client, limits: [{ policy: "p", key: (request) => request.get("x-user") }] }))
  .get("/b", kept, expressMiddleware({ client, policy: "p", key: (request) => request.get("x-user") }))
  .get("/c/:id", kept, (request, response) => response.send(request.params.id.toUpperCase()))
  .get("/d/:id", expressMiddleware({ client, policy: "p", key: (request: Request<{ id: string }>) => request.params.id }))
  .get("/e/:id", expressMiddleware({ client, policy: "p", key: (request) => request.ip }), (request, response) => {
    response.send(request.params.id.toUpperCase());
  });

expressMiddleware({ client, policy: "p", key: addressKey, skip: (request) => request.path === "/health" });
// @ts-expect-error The request has a type.
expressMiddleware({ client, policy: "p", key: (request) => request.misspelled });
