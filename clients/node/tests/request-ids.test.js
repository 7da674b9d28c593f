// How middleware binds a customer's ID to the request.
"use strict";

const assert = require("node:assert/strict");
const { createHash } = require("node:crypto");
const { once } = require("node:events");
const http = require("node:http");
const { text } = require("node:stream/consumers");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const multipart = require("@fastify/multipart");
const express = require("express");
const express4 = require("express4");
const fileUpload = require("express-fileupload");
const Fastify = require("fastify");
const { formidable } = require("formidable");
const multer = require("multer");
const { expressMiddleware, fastifyHook, requestLimiter } = require("..");
const { serve } = require("./cluster.js");

let checks = 0;
const client = { check: async (_policy, _key, { requestId }) => ({ allowed: ++checks > 0, headers: { "x-sent": requestId ?? "none" } }) };
const options = { client, policy: "p", key: () => "k", requestId: (request) => request.headers.order };
const end = (_, response) => response.end();
const json = (value) => new Blob([JSON.stringify(value)], { type: "application/json" });

function form(content, topic = "a", name = "a.txt", field = "file") {
  const body = new FormData();
  body.append("topic", topic);
  body.append(field, new Blob([content]), name);
  return body;
}

const post = (url, body, others) => fetch(url, { method: "POST", body, headers: { order: "1" }, duplex: "half", ...others });

async function sent(...args) {
  const response = await post(...args);
  assert.equal(response.status, 200, await response.text());
  return response.headers.get("x-sent");
}

/** Asserts that a repeat of each body has its ID, and that no two share one. */
async function assertDistinct(send, bodies) {
  const ids = [];
  for (const body of bodies) {
    ids.push(await send(body));
    assert.match(ids.at(-1), /^order:[0-9a-f]{64}$/);
    assert.equal(await send(body), ids.at(-1));
  }
  assert.equal(new Set(ids).size, bodies.length);
}

/** Asserts that a request is refused without a check. */
async function assertRefused(status, ...args) {
  const before = checks;
  const response = await post(...args);
  assert.deepEqual([response.status, checks], [status, before]);
  assert.match(await response.text(), /bodyDigest/);
}

function listen(context, app) {
  context.after(() => app.close());
  return app.listen({ host: "127.0.0.1", port: 0 });
}

const FORMS = [form("one"), form("two"), form("one", "b"), form("one", "a", "b.txt")];
const PARSED = [undefined, ...[{}, [], { a: 1 }, { a: "1" }, { a: [1] }, { b: 1 }, { a: null }, { a: "\ud800" }, { a: "\ud801" }].map(json), "text", "other"];

for (const [name, framework] of [["Express 4", express4], ["Express 5", express]]) {
  const start = (context, ...earlier) => serve(context, framework().set("env", "test").use([...earlier, expressMiddleware(options), end]));

  test(`${name}: the ID covers the method, the mounted target and the supplied ID`, async (context) => {
    const url = await serve(context, framework().use(["/v1", "/v2"], expressMiddleware(options), end));
    const requests = [["/v1/a"], ["/v2/a"], ["/v1/b"], ["/v1/a?x"], ["/v1/a", { method: "PUT" }], ["/v1/a", { headers: { order: "2" } }]];
    await assertDistinct(([target, others]) => sent(url + target, undefined, others), requests);
    assert.equal(await sent(`${url}/v1`, "unread", { headers: {} }), "none");
  });

  test(`${name}: the ID covers parsed and raw bodies`, async (context) => {
    const url = await start(context, framework.json(), framework.text(), framework.raw({ type: ["application/x-bytes", "multipart/*"] }));
    const bytes = [[0xfe], [0xff]].map((content) => new Blob([new Uint8Array(content)], { type: "application/x-bytes" }));
    await assertDistinct((body) => sent(url, body), [...PARSED, ...bytes, ...FORMS]);
  });

  test(`${name}: the ID covers multer's files, in memory and on disk`, async (context) => {
    const disk = multer({ dest: process.env.XDG_CACHE_HOME });
    for (const parser of [multer().single("file"), multer().fields([{ name: "file" }]), disk.array("file")]) {
      const url = await start(context, framework.json(), parser);
      await assertDistinct((body) => sent(url, body), FORMS);
    }
  });

  test(`${name}: the ID covers the fields and files of express-fileupload and formidable`, async (context) => {
    const directory = process.env.XDG_CACHE_HOME;
    const withFormidable = async (request, _, next) => {
      [request.fields, request.files] = await formidable({ uploadDir: directory }).parse(request);
      next();
    };
    for (const parser of [fileUpload(), fileUpload({ useTempFiles: true, tempFileDir: directory }), withFormidable]) {
      const url = await start(context, framework.json(), parser);
      await assertDistinct((body) => sent(url, body), [...FORMS, form("one", "a", "a.txt", "other")]);
    }
  });

  const formidableWith = (keep) => async (request, _, next) => {
    keep(request, ...(await formidable({ uploadDir: process.env.XDG_CACHE_HOME }).parse(request)));
    next();
  };

  test(`${name}: a form that has only fields, or only a file, is bound`, async (context) => {
    const without = (field, body) => (body.delete(field), body);
    const bodies = [without("topic", form("one")), without("topic", form("two")), without("file", form("", "a")), without("file", form("", "b"))];
    for (const parser of [multer().single("file"), multer().any(), fileUpload(), formidableWith((request, body, files) => Object.assign(request, { body, files }))]) {
      const url = await start(context, framework.json(), parser);
      await assertDistinct((body) => sent(url, body), bodies);
    }
  });

  test(`${name}: a form whose fields or files are kept elsewhere is refused uncharged`, async (context) => {
    for (const keep of [(request, fields) => (request.body = fields), (request) => (request.body = { topic: "a" }), (request, _, files) => (request.files = files)]) {
      await assertRefused(500, await start(context, framework.json(), formidableWith(keep)), form("one"));
    }
  });

  test(`${name}: an empty chunked body counts as no body, and the handler can still read it`, async (context) => {
    const read = (request, _, next) => request.on("end", next).resume();
    const url = await serve(context, framework().set("env", "test").use(framework.json(), expressMiddleware(options), read, end));
    const chunked = async (content) => {
      const request = http.request(url, { method: "POST", headers: { order: "1", "transfer-encoding": "chunked" } });
      request.flushHeaders();
      void sleep(30).then(() => request.end(content));
      const [response] = await once(request, "response");
      return [response.resume().statusCode, response.headers["x-sent"]];
    };
    assert.deepEqual([await chunked(), await chunked("late")], [[200, await sent(url)], [415, undefined]]);
  });

  test(`${name}: a body that the limiter cannot see is refused uncharged`, async (context) => {
    await assertRefused(500, await start(context), json({}));
    await assertRefused(500, await start(context), new Blob(["chunked"]).stream());
    await assertRefused(415, await start(context, framework.json()), "text");
    await assertRefused(500, await start(context, framework.json(), (request, _, next) => text(request).then(() => next())), "text");
    const storage = { _handleFile: (_, file, done) => text(file.stream).then(() => done(null, { location: "elsewhere" })), _removeFile: assert.fail };
    await assertRefused(500, await start(context, multer({ storage }).single("file")), form("one"));
  });
}

async function withMultipart(context, settings) {
  const app = Fastify({ forceCloseConnections: true });
  await app.register(multipart, settings);
  return listen(context, app.post("/", { preHandler: fastifyHook(options) }, async () => ""));
}

test("Fastify: the ID covers parsed bodies and attached files", async (context) => {
  const url = await withMultipart(context, { attachFieldsToBody: true });
  await assertDistinct((body) => sent(url, body), [...PARSED, ...FORMS]);
});

test("Fastify: a file that onFile may have taken elsewhere is refused uncharged", async (context) => {
  const store = (part) => text(part.file);
  const storeAndName = async (part) => (await store(part)) && (part.value = part.filename);
  for (const attachFieldsToBody of [true, "keyValues"]) {
    for (const onFile of [store, storeAndName]) await assertRefused(500, await withMultipart(context, { attachFieldsToBody, onFile }), form("one"));
  }
});

test("Fastify: a field that is an empty list does not hide keyValues", async (context) => {
  const url = await withMultipart(context, { attachFieldsToBody: "keyValues", onFile: (part) => text(part.file) });
  const part = (disposition, type, content) => `--b\r\nContent-Disposition: form-data; ${disposition}\r\nContent-Type: ${type}\r\n\r\n${content}\r\n`;
  const parts = [part('name="topic"', "application/json", "[]"), part('name="file"; filename="a.txt"', "text/plain", "one"), "--b--"];
  await assertRefused(500, url, new Blob(parts, { type: "multipart/form-data; boundary=b" }));
});

test("Fastify: a body that is still a stream is refused uncharged", async (context) => {
  const app = Fastify({ forceCloseConnections: true });
  await app.register(multipart);
  app.post("/early", { onRequest: fastifyHook(options) }, assert.fail).post("/stream", { preHandler: fastifyHook(options) }, assert.fail);
  const url = await listen(context, app);
  await assertRefused(500, `${url}/early`, json({ a: 1 }));
  await assertRefused(500, `${url}/stream`, form("one"));
});

test("the application's digest stands for a body that stays a stream", async (context) => {
  const requestId = (request) => ({ id: request.headers.order, bodyDigest: request.headers.digest });
  const echo = async (request, response) => response.end(`${await text(request)} ${response.locals.quorate.requestId}`);
  const url = await serve(context, express().set("env", "test").use(expressMiddleware({ ...options, requestId }), echo));
  await assertDistinct((digest) => sent(url, "body", { headers: { order: "1", digest } }), ["a", "b"]);
  const response = await post(url, "body", { headers: { order: "1", digest: "a" } });
  assert.equal(await response.text(), `body ${response.headers.get("x-sent")}`);
  await assertRefused(500, url, "body");
});

test("a Request of fetch is read from a copy, up to a bound", async () => {
  const limit = requestLimiter({ ...options, requestId: () => "1" });
  const request = (body) => new Request("http://localhost/a?b", { method: "POST", body });
  const idOf = async (body) => (await limit(request(body))).decision.requestId;
  await assertDistinct(idOf, [...PARSED, ...FORMS]);
  const prefixed = ["POST", "/a?b", "1", "text/plain", "body"].map((part) => `${"\0".repeat(7)}${String.fromCharCode(part.length)}${part}`);
  assert.equal(await idOf("body"), `order:${createHash("sha256").update(prefixed.join("")).digest("hex")}`);
  const hiding = async (topic) => {
    const headers = { "content-type": `multipart/form-data; boundary=real; boundary=${topic}` };
    const body = `--real\r\nname: topic\r\n\r\n\r\n--${topic}\r\n\r\n--real--`;
    return (await limit(new Request("http://localhost/", { method: "POST", headers, body }))).decision.requestId;
  };
  assert.notEqual(await hiding("sales"), await hiding("costs"));

  const whole = request("body");
  assert.equal(await (await limit(whole, async () => new Response(await whole.text()))).text(), "body");
  const before = checks;
  await assert.rejects(limit(whole), /already read it/);
  await assert.rejects(limit({ order: "no request" }), /no HTTP request/);
  assert.deepEqual([(await limit(request("x".repeat(3 << 20)))).status, checks], [413, before]);
});
