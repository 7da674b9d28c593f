// The manual's examples compile as strict TypeScript, and those that need no cluster run.
"use strict";

const assert = require("node:assert/strict");
const { spawnSync } = require("node:child_process");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");
const { MODULES, codeBlocks, createProject } = require("./manual.js");

const LIBRARIES = ["@types", "express", "express-rate-limit", "express-slow-down", "fastify", "hono"];
const TSC = path.join(MODULES, "typescript/bin/tsc");

/** @type {(name: string) => string} */
const fixture = (name) => fs.readFileSync(path.join(__dirname, "types", name), "utf8");

/**
 * Runs Node, and returns its output.
 * @param {string} cwd
 * @param {...string} words
 * @returns {string}
 */
function node(cwd, ...words) {
  const { status, stdout, stderr } = spawnSync(process.execPath, words, { cwd, env: {}, encoding: "utf8" });
  assert.equal(status, 0, stdout + stderr);
  return stdout;
}

test("the examples compile with the settings of tsc --init", async (context) => {
  const pages = ["client/node.md", "client/adapters.md"];
  const blocks = pages.flatMap((page) => codeBlocks(page, "js", "ts"));
  const express4 = {
    extends: "./tsconfig.json",
    compilerOptions: { noEmit: true, paths: { express: [path.join(MODULES, "@types/express4/index.d.ts")] } },
    exclude: ["fastify-app.ts", "fastify.ts"],
  };
  const files = {
    ...Object.fromEntries(blocks.map(({ name, code }, index) => [`${name ?? `example-${index + 1}`}.ts`, code])),
    "supplied.ts": fixture("supplied.ts"),
    "client.ts": fixture("client.ts"),
    "express.ts": fixture("express.ts"),
    "fastify.ts": fixture("fastify.ts"),
    "express4.json": JSON.stringify(express4),
  };
  const project = createProject(context, files, LIBRARIES);
  node(project, TSC, "--init");
  node(project, TSC);
  await context.test("also with Express 4", () => void node(project, TSC, "--project", "express4.json"));
  await context.test("the unit test passes", () => assert.match(node(project, "handler.test.js"), /pass 1\n/));

  /** Returns a client that grants each key once. */
  const grantingOnce = (keys = new Set()) => ({
    async check(_, key) {
      const allowed = !keys.has(key);
      keys.add(key);
      return { allowed, headers: { "x-ratelimit-limit": "1" }, problem: { status: 429 } };
    },
  });
  const callers = ["2001:db8::1", "2001:db8::2", "192.0.2.7"];
  const expected = [[200, "1", "hello"], [429, "1", '{"status":429}'], [200, "1", "hello"]];

  await context.test("the Fastify hook limits each address, and skips probes", async () => {
    const app = (await import(path.join(project, "fastify-app.js"))).createApp(grantingOnce());
    for (const [index, remoteAddress] of callers.entries()) {
      assert.equal((await app.inject({ url: "/health?full", remoteAddress })).body, "ok");
      const { statusCode, headers, body } = await app.inject({ url: "/", remoteAddress });
      assert.deepEqual([statusCode, headers["x-ratelimit-limit"], body], expected[index]);
    }
  });

  await context.test("a sign-in refunds a right password, and blocks after the last wrong one", async () => {
    const { signIn } = await import(path.join(project, "sign-in.js"));
    const attempt = async (allowed, isRight, remaining) => {
      const steps = [];
      const step = (name, result) => async () => steps.push(name) && result;
      const client = { checkAll: step("checkAll", { allowed }), check: step("check", { remaining }), refund: step("refund"), block: step("block") };
      const response = { set: () => response, sendStatus: (status) => steps.unshift(status) };
      await signIn(client, step("verify", isRight))({ body: { email: "kim" }, socket: { remoteAddress: "192.0.2.7" } }, response);
      return steps;
    };
    assert.deepEqual(await attempt(false, true), [429, "checkAll"]);
    assert.deepEqual(await attempt(true, true), [200, "checkAll", "verify", "refund"]);
    assert.deepEqual(await attempt(true, false, 1), [401, "checkAll", "verify", "check"]);
    assert.deepEqual(await attempt(true, false, 0), [401, "checkAll", "verify", "check", "block"]);
  });

  await context.test("the fetch handler limits the address that its proxy saw", async () => {
    const handle = (await import(path.join(project, "handler.js"))).createHandler(grantingOnce());
    for (const [index, address] of callers.entries()) {
      const response = await handle(new Request("http://localhost/", { headers: { "x-forwarded-for": `192.0.2.${index}, ${address}` } }));
      assert.deepEqual([response.status, response.headers.get("x-ratelimit-limit"), await response.text()], expected[index]);
    }
    assert.equal((await handle(new Request("http://localhost/"))).status, 400);
  });
});

test("the types need no other package", (context) => {
  const project = createProject(context, { "client.ts": fixture("client.ts") }, []);
  node(project, TSC, "--noEmit", "--strict", "--skipDefaultLibCheck", "--module", "nodenext", "client.ts");
});
