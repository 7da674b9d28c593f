import { createHash } from "node:crypto";

// These stand in for a table that all workers share, and for its row locks. Delete its rows after 10 minutes.
const results = new Map();
const running = new Set();

/**
 * Returns a request ID that covers all that the route reads. Call it after the body has been parsed.
 * @param {{ method: string, originalUrl: string, headers: Record<string, unknown>, body?: unknown }} request
 */
export function orderId({ method, originalUrl, headers, body }) {
  const key = headers["idempotency-key"];
  if (!key) return undefined;
  return JSON.stringify([method, originalUrl, key, createHash("sha256").update(JSON.stringify(body ?? null)).digest("hex")]);
}

/**
 * Returns the order's stored result, or else does the work.
 * @param {string} customer
 * @param {string | undefined} order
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
