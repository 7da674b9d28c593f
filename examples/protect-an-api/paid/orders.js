import { createHash } from "node:crypto";

// These stand in for a table that all workers share, and for its row locks.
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
 * Returns the order's stored result for a replay, and otherwise does the work.
 * @param {string} customer
 * @param {string | undefined} order
 * @param {boolean | undefined} replayed
 * @param {() => Promise<unknown>} work
 */
export async function once(customer, order, replayed, work) {
  if (!order) return work();
  const name = JSON.stringify([customer, order]);
  if (running.has(name)) throw Object.assign(new Error("This order is still running"), { statusCode: 409 });
  running.add(name);
  try {
    if (!(replayed && results.has(name))) results.set(name, await work());
    return results.get(name);
  } finally {
    running.delete(name);
  }
}
