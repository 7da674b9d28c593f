// Fallbacks by policy, their warnings, `onDecision` and long outages, against a replaced `fetch`.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { Client, QuorateStore } = require("..");
const { until } = require("./cluster.js");
const { captureWarnings } = require("./warnings.js");

const GRANT = { allowed: true, degraded: false, decided_by: "cluster", limits: [] };
const FAIL_OPEN = { ...GRANT, degraded: true, decided_by: "fail_open" };
const failure = (code) => ({ code, detail: code, may_have_charged: false });
const refuse = () => Promise.reject(new Error("failed", { cause: Object.assign(new Error("refused"), { code: "ECONNREFUSED", syscall: "connect" }) }));
const hang = () => new Promise(() => {});
const limits = (...policies) => policies.map((policy) => ({ policy, key: "k" }));
const outcome = (call) => call.then(({ allowed, decidedBy }) => `${allowed} by ${decidedBy}`, (error) => error.code);
let gateways = 0;
// The probes of a finished test get a grant, which ends them.
globalThis.fetch = async () => Response.json(GRANT);

/**
 * Answers each request by the result's `answer`, and records the routes.
 * @param {import("node:test").TestContext} context
 * @param {(body: any, url: string) => unknown} answer
 */
function gateway(context, answer) {
  const state = { answer, routes: [], url: `http://gateway-${++gateways}.test` };
  context.mock.method(globalThis, "fetch", async (url, { body, signal }) => {
    const isOwn = url.startsWith(state.url);
    if (isOwn) state.routes.push(url.split("/v1/")[1]);
    const aborted = new Promise((_, reject) => signal.addEventListener("abort", reject));
    const result = await Promise.race([isOwn ? state.answer(JSON.parse(body), url) : GRANT, aborted]);
    return { status: 200, headers: new Map(), text: async () => JSON.stringify(result) };
  });
  return state;
}

test("without a gateway, the strictest choice of a check applies, and is logged once", async (context) => {
  const warnings = captureWarnings(context);
  const { url } = gateway(context, refuse);
  const client = new Client({ url, timeoutMs: 40, onUnavailable: { open: "allow", shut: "deny" } });
  assert.equal(await outcome(client.checkAll(limits("open"))), "true by on_unavailable");
  assert.equal(await outcome(client.checkAll(limits("open", "shut"))), "false by on_unavailable");
  for (const unlisted of ["other", "constructor"]) await assert.rejects(client.checkAll(limits("open", unlisted)), { isUnavailable: true });
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], /fallback onUnavailable has allowed a call for "open"; check that the client's url/);
  assert.throws(() => new Client({ onUnavailable: { p: "fail_open" } }), /not "fail_open"/);
  assert.throws(() => new Client({ onUnavailable: ["p"] }), TypeError);
});

test("one gateway's 503 stands, and leaves other policies to their own fallback", async (context) => {
  const warnings = captureWarnings(context);
  const state = gateway(context, (body, url) => {
    if (url.includes("/down/")) return refuse();
    return body.limits[0].policy === "closed" ? failure("unavailable") : FAIL_OPEN;
  });
  const client = new Client({ url: `${state.url}, ${state.url}/down`, timeoutMs: 100, onUnavailable: { closed: "allow" } });
  await assert.rejects(client.check("closed", "k"), { isUnavailable: true });
  assert.equal(await outcome(client.check("open", "k", { timeoutMs: 60_000 })), "true by fail_open");
  await assert.rejects(client.check("closed", "k"), /fail fast/);
  assert.match(warnings.join("\n"), /^quorate: a call for "closed" got no decision, and no fallback applies[^\n]*$/);
});

test("the client's fallback ends when a gateway is back, even if that answers 503", async (context) => {
  captureWarnings(context);
  const state = gateway(context, refuse);
  const client = new Client({ url: state.url, timeoutMs: 40, onUnavailable: { p: "allow" } });
  assert.equal(await outcome(client.check("p", "k")), "true by on_unavailable");
  state.answer = () => failure("unavailable");
  await until(async () => (await outcome(client.check("p", "k"))) === "unavailable");
});

test('"allow" for all policies is refused, and a call can still choose it', async (context) => {
  assert.throws(() => new Client({ onUnavailable: "allow" }), { name: "TypeError", message: /on_unavailable = "fail_open".*choose by policy/ });
  const warnings = captureWarnings(context);
  const client = new Client({ url: gateway(context, () => failure("unavailable")).url, timeoutMs: 100 });
  assert.equal(await outcome(client.check("closed", "k", { onUnavailable: "allow" })), "true by on_unavailable");
  assert.match(warnings.join("\n"), /^quorate: the fallback onUnavailable has allowed a call for "closed"[^\n]*$/);
});

test("a fallback under the store, a missing policy and refused credentials are each logged", async (context) => {
  const warnings = captureWarnings(context);
  const state = gateway(context, () => FAIL_OPEN);
  const store = new QuorateStore({ url: state.url, timeoutMs: 60_000 });
  store.init({ windowMs: 1000, limit: 5 });
  const codes = ["unknown_policy", "unauthenticated", "forbidden", "not_found"];
  await assert.rejects(store.increment("k"), { code: "unavailable" });
  for (const code of [...codes, ...codes]) {
    state.answer = () => failure(code);
    await assert.rejects(store.increment("k"), { code });
  }
  assert.deepEqual(warnings.map((line) => line.match(/fallback|(?<=\()\w+/)[0]), ["fallback", ...codes]);
});

test("onDecision gets one event for each call, and cannot fail it", async (context) => {
  const warnings = captureWarnings(context);
  const state = gateway(context, () => GRANT);
  const events = [];
  const onDecision = ({ call, policies, decision, error }) => {
    events.push(`${call} ${policies} ${decision?.decidedBy ?? error.code}`);
    if (call === "peek") return Promise.reject(new Error("broken"));
    throw new Error("broken");
  };
  const client = new Client({ url: state.url, timeoutMs: 60_000, onDecision });
  for (const method of ["check", "peek", "acquire", "reserve", "takePermit"]) assert.equal((await client[method]("p", "k")).allowed, true);
  assert.match(warnings.join("\n"), /^quorate: onDecision has failed[^\n]*broken$/);
  state.answer = () => FAIL_OPEN;
  await client.checkAll(limits("p", "q"));
  state.answer = () => failure("forbidden");
  await assert.rejects(client.check("p", "k"), { code: "forbidden" });
  const granted = ["check", "peek", "acquire", "reserve", "takePermit"].map((call) => `${call} p cluster`);
  assert.deepEqual(events, [...granted, "check p,q fail_open", "check p forbidden"]);
  assert.throws(() => new Client({ onDecision: "log" }), /must be a function/);
});

const OUTAGES = {
  "refuses connections": refuse,
  hangs: hang,
  "has no cluster": (_, url) => (/check|peek/.test(url) ? FAIL_OPEN : failure("unavailable")),
};

for (const [name, answer] of Object.entries(OUTAGES)) {
  test(`if the gateway ${name} for a whole default wait, operations fail at once and refunds go on`, async (context) => {
    captureWarnings(context);
    const state = gateway(context, answer);
    const client = new Client({ url: state.url, timeoutMs: 40, onUnavailable: { p: "allow" } });
    const realNow = performance.now.bind(performance);
    let skippedMs = 0;
    context.mock.method(performance, "now", () => realNow() + skippedMs);
    for (; skippedMs <= 6000; skippedMs += 2000) await client.check("p", "k", { timeoutMs: 41 });

    const atOnce = { isUnavailable: true, message: /fail fast/ };
    for (const call of [() => client.adjust("p", "k", 1), () => client.reserve("p", "k"), () => client.takePermit("p", "k")]) {
      await assert.rejects(call, { ...atOnce, mayHaveCharged: false });
    }
    await assert.rejects(client.adjust("p", "k", 1, { requestId: "r", retry: true }), { ...atOnce, mayHaveCharged: true });
    assert.deepEqual(state.routes.filter((route) => !["check", "peek"].includes(route)), []);
    await assert.rejects(client.adjust("p", "k", 1, { timeoutMs: 20 }), (error) => !/fail fast/.test(error.message));

    const finished = [];
    state.answer = (body, url) => (body.handle ? failure("unavailable") : answer(body, url));
    await assert.rejects(client.refund("refund"), { ...atOnce, mayHaveCharged: true });
    await assert.rejects(client.releasePermit("release"), { ...atOnce, mayHaveCharged: true });
    state.answer = (body) => (body.handle ? finished.push(body.handle) && { changed: 1 } : GRANT);
    await until(() => finished.length === 2);
    assert.deepEqual([finished.sort(), (await client.reserve("p", "k")).allowed], [["refund", "release"], true]);
  });
}

test("failures with a long pause or an answer between them are no long outage", async (context) => {
  captureWarnings(context);
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const state = gateway(context, () => FAIL_OPEN);
  const client = new Client({ url: state.url });
  for (const steps of [[[0, FAIL_OPEN], [60_000, FAIL_OPEN]], [[2000, FAIL_OPEN], [2000, GRANT], [2000, FAIL_OPEN], [2000, FAIL_OPEN]]]) {
    for (const [pauseMs, answer] of steps) {
      now += pauseMs;
      state.answer = () => answer;
      await client.check("p", "k");
    }
    state.answer = () => ({ used: 1 });
    assert.equal((await client.adjust("p", "k", 1)).used, 1);
  }
});
