// The recipe's three limits on Redis, for Express.
import { rateLimit } from "express-rate-limit";
import { RedisStore } from "rate-limit-redis";
import { createClient } from "redis";

/** @typedef {import("express").RequestHandler} Handler */

const { REDIS_PORT, SCRIPT = "", SCRIPT_ARGUMENTS = "" } = process.env;
const redis = await createClient({ url: `redis://127.0.0.1:${REDIS_PORT}` }).connect();

/** @returns {Promise<Handler[]>} */
export async function library() {
  /** @type {(prefix: string, options: Partial<import("express-rate-limit").Options>) => Handler} */
  const limiter = (prefix, options) => rateLimit({ ...options, store: new RedisStore({ prefix, sendCommand: (...words) => redis.sendCommand(words) }) });
  return [
    limiter("window:user:", { limit: 60, windowMs: 60_000, keyGenerator: (request) => `${request.user?.id}` }),
    limiter("window:address:", { limit: 300, windowMs: 60_000 }),
    limiter("window:global:", { limit: 1_000_000, windowMs: 1000, keyGenerator: () => "everyone" }),
  ];
}

/** @returns {Promise<Handler>} It checks all limits in one round trip. */
export async function script() {
  const sha = await redis.scriptLoad(SCRIPT);
  const amounts = SCRIPT_ARGUMENTS.split(" ");
  return async (request, response, next) => {
    const keys = [`user:${request.user?.id}`, `address:${request.ip}`, "global"];
    /** @type {number[]} */
    const [allowed, limit, remaining, reset] = await redis.sendCommand(["EVALSHA", sha, "3", ...keys, ...amounts]);
    response.set({ "x-ratelimit-limit": limit, "x-ratelimit-remaining": remaining, "x-ratelimit-reset": reset });
    if (allowed) next();
    else response.sendStatus(429);
  };
}
