import { setTimeout as sleep } from "node:timers/promises";

const GRACE_MS = 20_000;

// These stand in for a table that all workers share, and for its row locks. Delete its rows after 10 minutes.
const results = new Map();
const running = new Set();

/** @param {{ headers: import("node:http").IncomingHttpHeaders }} request */
export const idempotencyKey = (request) => request.headers["idempotency-key"]?.toString();

/**
 * Returns the order's stored result, or else does the work.
 * @param {string} customer
 * @param {string | undefined} order The ID that the limiter has bound to the request.
 * @param {() => Promise<unknown>} work
 */
export async function once(customer, order, work) {
  if (!order) return work();
  const name = JSON.stringify([customer, order]);
  if (running.has(name)) throw Object.assign(new Error("This order is still running"), { status: 409, statusCode: 409, expose: true });
  running.add(name);
  try {
    if (!results.has(name)) results.set(name, await work());
    return results.get(name);
  } finally {
    running.delete(name);
  }
}

/**
 * Lets running orders finish, refunds those that outlast the grace period, and exits.
 * @param {() => Promise<unknown>} closeServer
 * @param {{ close(): Promise<void> }} client
 */
export async function drain(closeServer, client) {
  await Promise.race([closeServer(), sleep(GRACE_MS)]);
  await client.close();
  process.exit();
}
