import cors from "cors";
import express from "express";
import { Passport } from "passport";
import { Strategy as BearerStrategy } from "passport-http-bearer";
import { Client, addressKey, expressMiddleware } from "quorate";

/** @typedef {import("quorate").MiddlewareLimit<express.Request>} Limit */

/** @type {Limit[]} */
const LIMITS = [
  { policy: "per-user", key: (request) => request.user?.id, skip: (request) => !request.user },
  { policy: "global", key: () => "everyone" },
];
/** @type {Limit} */
const SEARCH = { policy: "search", key: (request) => request.user?.id ?? addressKey(request) };

/** @param {import("quorate").ClientOptions["onDecision"]} [onDecision] */
export function createApp(onDecision) {
  const client = new Client({ url: process.env.QUORATE_URL, onDecision });
  /** @param {Limit[]} own The route's own limits, which join the one check. */
  const limit = (...own) => expressMiddleware({ client, limits: [...LIMITS, ...own] });

  // Your authentication. Here, "token-7" belongs to user 7.
  const passport = new Passport().use(
    new BearerStrategy((token, done) => done(null, /^token-\d{1,3}$/.test(token) && { id: Number(token.slice(6)) })),
  );
  const signedIn = passport.authenticate("bearer", { session: false });
  /** @type {express.RequestHandler} */
  const optional = (request, response, next) => (request.get("authorization") ? signedIn(request, response, next) : next());

  const app = express();
  app.set("trust proxy", (process.env.TRUSTED_PROXIES ?? "10.0.0.0/8") || false);
  const exposedHeaders = ["Retry-After", "X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset"];
  app.use(cors({ origin: ["https://app.example.com"], exposedHeaders }));
  app.get("/health", (_, response) => response.send("ok"));
  // Guards authentication and every route. Its limit joins the check of the next limiter.
  app.use(expressMiddleware({ client, policy: "per-address", ifUnchecked: true }));
  app.get("/items", optional, limit(), (_, response) => response.json([]));
  app.get("/search", optional, limit(SEARCH), (_, response) => response.json([]));
  app.get("/me", signedIn, limit(), (request, response) => response.json(request.user));
  return app;
}

if (process.argv[1] === import.meta.filename) {
  const server = createApp().listen(Number(process.env.PORT ?? 3000), process.env.HOST ?? "127.0.0.1");
  process.once("SIGTERM", () => {
    server.close();
    // A proxy keeps its connections alive.
    setInterval(() => server.closeIdleConnections(), 100).unref();
  });
}
