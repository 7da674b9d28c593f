// The queue of calls while a shard is down, against a replaced `fetch` and on a fake clock.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { setImmediate } = require("node:timers/promises");
const { Client } = require("..");
require("./cache.js");

const GRANT = { allowed: true, degraded: false, decided_by: "cluster", limits: [] };
const OUTAGE = { code: "unavailable", detail: "no leader", may_have_charged: false };
const STEP_MS = 5;
const after = (ms, answer) => new Promise((resolve) => setTimeout(resolve, ms, answer));
const hang = () => new Promise(() => {});

/** Starts a client whose calls for the key "down" get `onDown()`, and whose others get `onUp()`. */
function start(context, { onDown = hang, onUp = () => after(STEP_MS, GRANT), ...options } = {}) {
  const state = { now: 0, open: 0, mostOpen: 0, waits: [] };
  const { fetch } = globalThis;
  context.mock.timers.enable({ apis: ["setTimeout", "setInterval"] });
  performance.now = () => state.now;
  globalThis.fetch = async (_url, { body, signal }) => {
    state.mostOpen = Math.max(state.mostOpen, ++state.open);
    const aborted = new Promise((_, reject) => signal.addEventListener("abort", reject));
    const answer = await Promise.race([body.includes('"down"') ? onDown() : onUp(), aborted]).finally(() => state.open--);
    return { status: 200, text: async () => JSON.stringify(answer) };
  };
  context.after(() => {
    delete performance.now;
    globalThis.fetch = fetch;
  });
  const client = new Client(options);
  const reserve = (key, count = 1) => {
    const began = state.now;
    const record = () => key === "up" && state.waits.push(state.now - began);
    for (let index = 0; index < count; index++) client.reserve("p", key).then(record, () => {});
  };
  const run = async (ms, eachStep) => {
    for (const end = state.now + ms; state.now < end; ) {
      eachStep?.();
      await setImmediate();
      state.now += STEP_MS;
      context.mock.timers.tick(STEP_MS);
    }
    await setImmediate();
  };
  return { state, reserve, run };
}

for (const [fault, onDown] of [
  ["hangs", hang],
  ["fails", () => after(100, OUTAGE)],
  ["falls back", () => after(1000, { ...GRANT, degraded: true, decided_by: "fail_open" })],
]) {
  test(`a shard that ${fault} does not hold up the calls of another`, async (context) => {
    const { state, reserve, run } = start(context, { onDown });
    await run(2000, () => ["up", "down"].forEach((key) => reserve(key)));
    await run(50);
    assert.equal(state.waits.filter((ms) => ms <= 50).length, 400);
  });
}

test("a call passes a burst for a shard that hangs", async (context) => {
  const { state, reserve, run } = start(context);
  reserve("down", 2000);
  await run(500);
  assert.ok(state.mostOpen <= 128 + 20, "while nothing answers, few further calls are sent");
  reserve("up");
  await run(50);
  assert.equal(state.waits.length, 1);
});

test("stuck calls are bounded", async (context) => {
  const { state, reserve, run } = start(context);
  await run(3000, () => [reserve("up"), reserve("down", 8)]);
  assert.equal(state.mostOpen, 128 + 4096);
});

test("a gateway that is slow for all calls is not flooded by a burst", async (context) => {
  const { state, reserve, run } = start(context, { onUp: () => after(state.open * STEP_MS, GRANT) });
  reserve("up", 1500);
  await run(9000);
  assert.deepEqual([state.waits.length, state.mostOpen], [1500, 128]);
});

test("a chosen maxConnections bounds all requests, but not the calls between their attempts", async (context) => {
  let onDown = () => after(STEP_MS, OUTAGE);
  const { state, reserve, run } = start(context, { maxConnections: 4, onDown: () => onDown() });
  reserve("down", 8);
  await run(500, () => reserve("up"));
  await run(500);
  assert.equal(state.waits.length, 100);
  onDown = hang;
  await run(5000);
  reserve("up", 8);
  await run(STEP_MS);
  assert.deepEqual([state.open, state.mostOpen], [4, 4]);
});
