// The middleware in real frameworks, without a cluster.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { setImmediate: nextTurn } = require("node:timers/promises");
const { QuorateError, addressKey, expressMiddleware, requestLimiter } = require("..");
const ADDRESSES = require("../../../tests/vectors/addresses.json");
const { FRAMEWORKS } = require("./frameworks.js");

/**
 * Returns a client that grants every check, and records its limits.
 * @param {Partial<import("..").Decision>} [decision]
 * @returns {import("..").CheckingClient & { checks: import("..").Limit[][] }}
 */
function recorder(decision) {
  const checks = [];
  const checkAll = async (limits) => {
    checks.push(limits);
    return { allowed: true, headers: { "x-ratelimit-remaining": "4" }, ...decision };
  };
  return { checks, checkAll, check: (policy, key, { cost }) => checkAll([{ policy, key, cost }]) };
}

for (const [framework, start] of FRAMEWORKS) {
  test(`${framework}: every spelling of an address has the key of the shared vectors`, async (context) => {
    context.mock.method(console, "warn", () => {});
    const client = recorder();
    const url = await start(context, { client, policy: "p" });
    for (const { address, key } of [...ADDRESSES, { address: "unknown, 10.0.0.2, 10.0.0.1", key: "10.0.0.2" }]) {
      await fetch(url, { headers: { "x-forwarded-for": address } });
      assert.equal(client.checks.pop()[0].key, key ?? "127.0.0.1", address);
    }
  });

  test(`${framework}: every function is awaited, and its failure is an error`, async (context) => {
    const client = recorder();
    const values = { policy: "p", key: "k", cost: 2, skip: false, requestId: "r" };
    const options = { client };
    for (const [name, value] of Object.entries(values)) {
      options[name] = (request) => {
        if (request.url === `/${name}/throws`) throw new Error("failed");
        if (request.url === `/${name}/rejects`) return Promise.reject(new Error("failed"));
        return request.url === `/${name}/rejects-without-reason` ? Promise.reject() : Promise.resolve(value);
      };
    }
    const url = await start(context, options);
    for (const name of Object.keys(values)) {
      for (const how of ["throws", "rejects", "rejects-without-reason"]) {
        assert.equal((await fetch(`${url}/${name}/${how}`)).status, 500, `${name} ${how}`);
      }
    }
    assert.equal((await fetch(url)).status, 200);
    assert.deepEqual(client.checks, [[{ policy: "p", key: "k", cost: 2 }]]);
  });

  test(`${framework}: a skipped request or limit needs no key, and is not charged`, async (context) => {
    const client = recorder();
    const limits = [
      { policy: "user", key: (request) => request.query.user, skip: async (request) => request.url === "/public" },
      { policy: "address" },
      { policy: async () => undefined },
    ];
    const url = await start(context, { client, limits, skip: (request) => request.url === "/health" });
    const get = async (route) => {
      const { status, headers } = await fetch(url + route);
      return [status, headers.get("x-ratelimit-remaining"), client.checks.pop()?.map((one) => one.key)];
    };
    assert.deepEqual(await get("/health"), [200, null, undefined]);
    assert.deepEqual(await get("/public"), [200, "4", ["127.0.0.1"]]);
    assert.deepEqual(await get("/?user=ann"), [200, "4", ["ann", "127.0.0.1"]]);
    assert.deepEqual(await get("/"), [400, null, undefined]);
  });

  test(`${framework}: an outage gets 503`, async (context) => {
    const client = { check: () => Promise.reject(new QuorateError("unavailable", "no leader")) };
    const response = await fetch(await start(context, { client, policy: "p" }));
    assert.deepEqual([response.status, response.headers.get("retry-after"), (await response.json()).policies], [503, "1", ["p"]]);
  });
}

test("text that is no address has no key", () => {
  for (const { address, key } of ADDRESSES) assert.equal(addressKey(address), key ?? undefined, address);
});

test("a request waits for its turn in a leaky bucket", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const options = { client: recorder({ delayMs: 500 }), policy: "p", key: () => "k" };
  const response = { locals: {}, getHeader() {}, setHeader() {} };
  const proceed = context.mock.fn();
  requestLimiter(options)({}).then(proceed);
  expressMiddleware(options)({}, response, proceed);
  await nextTurn();
  assert.deepEqual([proceed.mock.callCount(), response.locals.quorate.delayMs], [0, 500]);
  context.mock.timers.tick(500);
  await nextTurn();
  assert.equal(proceed.mock.callCount(), 2);
});

test("the lists of another library are extended only if they have the same syntax", async () => {
  const limit = requestLimiter({ client: recorder({ headers: { ratelimit: '"p";r=4' } }), policy: "p", key: () => "k" });
  const after = async (earlier) => (await limit({}, { getHeader: () => earlier })).headers.ratelimit;
  assert.equal(await after(['"a,b"; r=1', '"c"; r=2']), '"a,b"; r=1, "c"; r=2, "p";r=4');
  assert.equal(await after("limit=5, remaining=4, reset=60"), '"p";r=4');
});

test("bad arguments are named before anything is charged", async () => {
  const client = recorder();
  assert.throws(() => requestLimiter({ client }), /requestLimiter needs/);
  assert.throws(() => requestLimiter({ client, policy: "p", skip: ["/health"] }), /skip must be a function/);
  assert.throws(() => expressMiddleware({ client, limits: [{ policy: "p", skip: true }] }), /skip must be a function/);
  await assert.rejects(requestLimiter({ client, policy: "p" })({ ip: "192.0.2.7" }, {}), /getHeader/);
  assert.deepEqual(client.checks, []);
});
