import cors from "@fastify/cors";
import Fastify from "fastify";
import { Client, addressKey, fastifyHook } from "quorate";

/** @typedef {import("fastify").FastifyRequest} Request */

/** @param {Request} request It is matched by its route, however the caller spells the path. */
const isSearch = (request) => request.routeOptions.url === "/search";
/** @type {import("quorate").MiddlewareLimit<Request>[]} */
const LIMITS = [
  { policy: "per-user", key: (request) => request.user?.id, skip: (request) => !request.user },
  { policy: "global", key: () => "everyone" },
  { policy: "search", key: (request) => request.user?.id ?? addressKey(request), skip: (request) => !isSearch(request) },
];
/** @param {Request} request */
const isProbe = (request) => ["/health", "/metrics"].includes(request.routeOptions.url ?? "");

/** @param {import("quorate").ClientOptions["onDecision"]} [onDecision] */
export async function createApp(onDecision) {
  const client = new Client({ url: process.env.QUORATE_URL, onDecision });
  const trustedProxies = process.env.TRUSTED_PROXIES ?? "10.0.0.0/8";
  const app = Fastify();
  const exposedHeaders = ["Retry-After", "X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset"];
  await app.register(cors, { origin: ["https://app.example.com"], exposedHeaders });
  // Guards authentication and every route. Its limit joins the check of the next limiter.
  app.addHook("onRequest", fastifyHook({ client, policy: "per-address", ifUnchecked: true, trustedProxies, skip: isProbe }));
  app.get("/health", async () => "ok");

  await app.register(async (api) => {
    // Your authentication. Here, "token-7" belongs to user 7.
    api.decorateRequest("user", null);
    api.addHook("onRequest", async (request, reply) => {
      const { authorization } = request.headers;
      const id = authorization?.match(/^Bearer token-(\d{1,3})$/)?.[1];
      if (id) request.user = { id: Number(id) };
      else if (authorization || request.routeOptions.url === "/me") {
        return reply.code(401).header("www-authenticate", "Bearer").send({ error: "Unauthorized" });
      }
    });
    api.addHook("preHandler", fastifyHook({ client, limits: LIMITS }));
    api.get("/items", async () => []);
    api.get("/search", async () => []);
    api.get("/me", async (request) => request.user);
  });
  return app;
}

if (process.argv[1] === import.meta.filename) {
  const app = await createApp();
  await app.listen({ port: Number(process.env.PORT ?? 3000), host: process.env.HOST ?? "127.0.0.1" });
  process.once("SIGTERM", () => app.close());
}
