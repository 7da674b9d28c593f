// Takes a handler's steps from the test.
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { connect } from "node:net";
import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import { customerOf } from "../customers.js";
import { idempotencyKey } from "../orders.js";

/** @typedef {{ headers: import("node:http").IncomingHttpHeaders, ip?: string }} Request */

/** The options of the limiter of `/bare`. */
export const BARE = {
  policy: "monthly",
  key: (/** @type {Request} */ request) => customerOf(request),
  cost: (/** @type {Request} */ request) => Number(request.headers["x-cost"] ?? 1),
  requestId: idempotencyKey,
};

/** @param {string} topic */
function stepsOf(topic) {
  const gate = connect(Number(process.env.GATE_PORT), "127.0.0.1");
  gate.write(`${topic}\n`);
  const lines = createInterface(gate)[Symbol.asyncIterator]();
  return async () => String((await lines.next()).value ?? "raise");
}

/** @param {string} topic */
export async function makeReport(topic) {
  if ((await stepsOf(topic)()) !== "200") throw new Error("the work has failed");
  return { topic, report: randomUUID() };
}

/** @param {() => Promise<string>} next */
async function* chunks(next) {
  for (let step = await next(); step !== "end"; step = await next()) {
    if (step !== "chunk") throw new Error("the stream has failed");
    yield "chunk\n";
  }
}

/**
 * Takes the steps, and resolves to a status or a stream.
 * @param {string} topic
 * @param {import("node:http").ServerResponse} response
 * @param {{ client: import("quorate").Client, decision: import("quorate").Decision, timeOut: () => void }} context
 * @returns {Promise<number | Readable>}
 */
export async function play(topic, response, { client, decision, timeOut }) {
  const next = stepsOf(topic);
  for (let step = await next(); step !== "raise"; step = await next()) {
    if (step === "await hang-up") {
      if (!response.closed) await once(response, "close");
    } else if (step === "refund") {
      if (!decision.replayed) await client.refund(decision);
    } else if (step === "keep") {
      client.keepCharge(decision);
    } else if (step === "cancel") {
      AbortSignal.abort().throwIfAborted();
    } else if (step === "time out") {
      timeOut();
      await new Promise(() => {});
    } else if (step.startsWith("raise ")) {
      const status = Number(step.slice("raise ".length));
      // These are the members of an error of http-errors.
      throw Object.assign(new Error("the handler refuses"), { status, statusCode: status, expose: true });
    } else {
      return step === "stream" ? Readable.from(chunks(next), { objectMode: false }) : Number(step);
    }
  }
  throw new Error("the handler has failed");
}
