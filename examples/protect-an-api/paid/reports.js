// Stands in for the work that customers pay for.
import { randomUUID } from "node:crypto";

/** @param {string} topic */
export async function makeReport(topic) {
  return { topic, report: randomUUID() };
}
