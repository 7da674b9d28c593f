// The IDs that middleware sends for those that a customer supplies.
"use strict";

const assert = require("node:assert/strict");
const { createHash } = require("node:crypto");
const { test } = require("node:test");
const { requestLimiter } = require("..");
const VECTORS = require("../../../tests/vectors/request-ids.json");

const SEED = Number(process.env.QUORATE_SEED ?? 1);
const PIECES = ["a", "é", "\ufffd", "\\ud800", "\ud800", "\ud83d", "\ude00", "\udfff", "after:", "sha256:", "0".repeat(64), "x".repeat(250)];

const client = { check: async (_policy, _key, { requestId }) => ({ allowed: true, headers: {}, requestId }) };
const limit = requestLimiter({ client, policy: "p", key: () => "k", requestId: (id) => id });
const sent = async (id) => (await limit(id)).decision.requestId;
const successor = (id) => `after:${createHash("sha256").update(id).digest("hex")}`;

test("middleware sends the IDs of the shared vectors", async () => {
  for (const vector of VECTORS.well_formed) assert.equal(await sent(vector.supplied), vector.sent);
  for (const vector of VECTORS.ill_formed) assert.equal(await sent(String.fromCharCode(...vector.supplied_utf16)), vector.sent);
});

test("different supplied IDs never meet in a chain of successors", async () => {
  let state = SEED;
  const below = (bound) => (state = (state * 48_271) % 2_147_483_647) % bound;
  const owners = new Map();
  async function chainOf(supplied) {
    const chain = [await sent(supplied)];
    while (chain.length <= 64) chain.push(successor(chain.at(-1)));
    for (const id of chain) {
      assert.equal(owners.get(id) ?? supplied, supplied, `QUORATE_SEED=${SEED}`);
      owners.set(id, supplied);
    }
    return chain;
  }
  for (let round = 0; round < 300; round++) {
    const chain = await chainOf(Array.from({ length: 1 + below(3) }, () => PIECES[below(PIECES.length)]).join(""));
    for (const derived of round < 10 ? chain : [chain[0], chain[1 + below(64)]]) await chainOf((await chainOf(derived))[0]);
  }
});
