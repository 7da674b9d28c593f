// Programs that must compile with the types of Express 4 and 5.
import http from "node:http";
import express, { type Request, type RequestHandler } from "express";
import { slowDown } from "express-slow-down";
import { Client, type ExpressRequest, QuorateStore, addressKey, expressMiddleware, nestGuard } from "quorate";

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

// A function can cast its request to the application's own type, or pass it on as Express's.
type Tenant = ExpressRequest & { tenant: string };
declare function tenantOf(request: Request): string;
expressMiddleware({ client, policy: "p", key: (request) => (request as Tenant).tenant });
expressMiddleware({ client, limits: [{ policy: "p", cost: (request) => (request as { plan: { units: number } }).plan.units }] });
expressMiddleware({ client, policy: "p", key: (request) => (request as ExpressRequest & { userId: string }).userId });
expressMiddleware({ client, policy: "p", key: (request) => (request as Request & { own: string }).own });
expressMiddleware<ExpressRequest>({ client, policy: "p", key: (request) => (request as ExpressRequest & { own: string }).own });
expressMiddleware({ client, policy: "p", key: (request) => request.on("close", () => {}).accepts(["json"]) || request.header("a") });
express().use(expressMiddleware({ client, policy: "p", key: (request) => tenantOf(request), ifUnchecked: true }));
export const passedOn = expressMiddleware({ client, policy: "p", key: (request) => tenantOf(request) });

// A server of `node:http` can use the middleware.
const plain = expressMiddleware<http.IncomingMessage & ExpressRequest>({ client, policy: "p", key: (request) => request.socket.remoteAddress });
http.createServer((request, response) => plain(request, response, () => response.end()));
express().get("/f/:id", plain, (request, response) => response.send(request.params.id));

declare const response: express.Response;
const byHeader = expressMiddleware<ExpressRequest & { headers: object }>({ client, policy: "p" });
byHeader({ headers: {} }, response, () => {});
byHeader({ ip: "192.0.2.7" }, response, () => {});

nestGuard({ client, policy: "p", key: (request) => request.get("x-user") });
// @ts-expect-error A guard runs too late for that.
nestGuard({ client, policy: "p", ifUnchecked: true });
