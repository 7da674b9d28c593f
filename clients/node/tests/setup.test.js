// The warnings about a wrong set-up, and their absence from a right one.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { setImmediate: nextTurn } = require("node:timers/promises");
const express = require("express");
const { expressMiddleware } = require("..");
const { warn } = require("../lib/warn.js");
const { serve } = require("./cluster.js");
const { captureWarnings } = require("./warnings.js");

const MINUTE_MS = 60_000;
const grant = async () => ({ allowed: true, headers: {} });
const granting = () => ({ check: grant, checkAll: grant });
const PER_USER = { policy: "per-user", key: (request) => request.user, skip: (request) => !request.user };
let now = 0;

/** Captures warnings, on a clock that is a minute past those of earlier tests and stands still. */
function freshLog(context) {
  now += MINUTE_MS;
  context.mock.method(performance, "now", () => now);
  return captureWarnings(context);
}

async function visit(url, options) {
  await (await fetch(url, options)).text();
  await nextTurn();
}

function authenticate(request, response) {
  request.user = request.get("authorization") ?? request.query.password;
  response.end();
}

test("each kind is logged at once and then once a minute, on one line", (context) => {
  const [warnings, owner] = [freshLog(context), {}];
  warn(owner, "a", "first\nline");
  warn(owner, "b", "other kind");
  now += MINUTE_MS - 1;
  warn(owner, "a", "too early");
  now += 1;
  warn(owner, "a", "again");
  assert.deepEqual(warnings, ["quorate: first line", "quorate: other kind", "quorate: again"]);
});

test("a key that appears after the check is reported, also behind many anonymous visitors", async (context) => {
  const byPolicy = { policy: (request) => request.user && "per-user", key: (request) => request.user };
  for (const options of [{ limits: [PER_USER, { policy: "per-address" }] }, PER_USER, byPolicy]) {
    const warnings = freshLog(context);
    const app = express().use(expressMiddleware({ client: granting(), trustedProxies: [], ...options })).use("/v1", express.Router().use(authenticate));
    const url = `${await serve(context, app)}/v1/items`;
    for (let count = 0; count < 10; count++) await visit(url);
    assert.deepEqual(warnings, []);
    await visit(url, { headers: { authorization: "ann" } });
    assert.match(warnings.join("\n"), /^quorate: the limit "per-user" [^\n]* only after the check[^\n]*$/);
  }
});

test("a sign-in, a router's path and a failing function raise no warning, and few calls are repeated", async (context) => {
  const warnings = freshLog(context);
  const skip = context.mock.fn((request) => request.path !== "/search");
  const failing = (request) => !request.res.writableEnded || assert.fail("called after the response");
  const limits = [PER_USER, { policy: "search", key: () => "k", skip }, { policy: "other", key: () => "k", skip: failing }];
  const app = express().use(expressMiddleware({ client: granting(), limits })).use("/v1", express.Router().use(authenticate));
  const url = `${await serve(context, app)}/v1/search`;
  await visit(`${url}?password=right`, { method: "POST" });
  for (let count = 0; count < 19; count++) await visit(url);
  assert.deepEqual([warnings, skip.mock.callCount()], [[], 20 + 3]);
});

test("a limit that never finds its key is reported at the tenth token, unless it has applied or is for other routes", async (context) => {
  const cases = [
    [{ limits: [PER_USER] }, "", 1],
    [{ ...PER_USER, key: (request) => request.user.id }, "", 1],
    [{ limits: [PER_USER] }, "?user=ann", 0],
    [{ limits: [{ policy: "search", key: (request) => request.auth, skip: () => true }] }, "", 0],
    [{ limits: [PER_USER], skip: () => true }, "", 0],
  ];
  const signIn = (request, _, next) => Object.assign(request, { auth: "ann", user: request.query.user }) && next();
  for (const [options, firstQuery, expected] of cases) {
    const warnings = freshLog(context);
    const url = await serve(context, express().use(signIn, expressMiddleware({ client: granting(), ...options }), (_, response) => response.end()));
    await visit(`${url}/${firstQuery}`);
    for (let count = 0; count < 10; count++) {
      assert.deepEqual(warnings, []);
      await visit(url, { headers: { authorization: "ann" } });
    }
    assert.deepEqual(warnings.map((line) => /"per-user" has never found its key.*request\.auth/.test(line)), Array(expected).fill(true));
  }
});

test("a guard warns if it stands after authentication", async (context) => {
  const warnings = freshLog(context);
  const signIn = (request, _, next) => (request.auth = "ann") && next();
  const url = await serve(context, express().use(signIn, expressMiddleware({ client: granting(), policy: "p", ifUnchecked: true, trustedProxies: [] })));
  await visit(url, { headers: { cookie: "id=ann" } });
  assert.deepEqual(warnings, []);
  await visit(url, { headers: { authorization: "ann" } });
  assert.match(warnings.join(), /put it before your authentication/);
});
