import { serve } from "@hono/node-server";
import { Hono } from "hono";
import { cors } from "hono/cors";
import { Client, addressKey, honoMiddleware } from "quorate";

/** @typedef {{ Variables: { user?: { id: number } } }} Env */
/** @typedef {import("quorate").MiddlewareLimit<import("hono").Context<Env>>} Limit */

/** @type {Limit[]} */
const LIMITS = [
  { policy: "per-user", key: (context) => context.get("user")?.id, skip: (context) => !context.get("user") },
  { policy: "global", key: () => "everyone" },
];
/** @type {Limit} */
const SEARCH = { policy: "search", key: (context) => context.get("user")?.id ?? addressKey(context) };

/**
 * Your authentication. Here, "token-7" belongs to user 7.
 * @type {(options: { optional: boolean }) => import("hono").MiddlewareHandler<Env>}
 */
const authenticate = (options) => async (context, next) => {
  const authorization = context.req.header("authorization");
  const id = authorization?.match(/^Bearer token-(\d{1,3})$/)?.[1];
  if (id) context.set("user", { id: Number(id) });
  else if (authorization || !options.optional) return context.text("Unauthorized", 401, { "www-authenticate": "Bearer" });
  return next();
};

/** @param {import("quorate").ClientOptions["onDecision"]} [onDecision] */
export function createApp(onDecision) {
  const client = new Client({ url: process.env.QUORATE_URL, onDecision });
  /** @param {Limit[]} own The route's own limits, which join the one check. */
  const limit = (...own) => honoMiddleware({ client, limits: [...LIMITS, ...own] });
  const optional = authenticate({ optional: true });
  const trustedProxies = process.env.TRUSTED_PROXIES ?? "10.0.0.0/8";

  /** @type {Hono<Env>} */
  const app = new Hono();
  const exposeHeaders = ["Retry-After", "X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset"];
  app.use(cors({ origin: ["https://app.example.com"], exposeHeaders }));
  app.get("/health", (context) => context.text("ok"));
  // Guards authentication and every route. Its limit joins the check of the next limiter.
  app.use(honoMiddleware({ client, policy: "per-address", ifUnchecked: true, trustedProxies }));
  app.get("/items", optional, limit(), (context) => context.json([]));
  app.get("/search", optional, limit(SEARCH), (context) => context.json([]));
  app.get("/me", authenticate({ optional: false }), limit(), (context) => context.json(context.get("user")));
  return app;
}

if (process.argv[1] === import.meta.filename) {
  const server = serve({ fetch: createApp().fetch, port: Number(process.env.PORT ?? 3000), hostname: process.env.HOST ?? "127.0.0.1" });
  process.once("SIGTERM", () => server.close());
}
