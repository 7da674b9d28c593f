// The shared vectors of stacked limits, through a real gateway for each style of headers.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const { after, before, test } = require("node:test");
const { Client } = require("..");
const { cases, styles } = require("../../../tests/vectors/stacked-limits.json");
const { startCluster } = require("./cluster.js");
const { FRAMEWORKS } = require("./frameworks.js");

/** @type {import("./cluster.js").Cluster} */
let cluster;

before(async () => {
  cluster = await startCluster(fs.readFileSync(require.resolve("../../../tests/vectors/policies.toml"), "utf8"), 10);
});
after(() => cluster.stop());

/**
 * Returns the rate limit headers of `response` as the vectors write them, with a clock that stopped at `startMs`.
 * @param {Response} response
 * @param {number} startMs
 * @param {boolean} isEpoch
 * @returns {Record<string, number | string[]>}
 */
function limitHeaders(response, startMs, isEpoch) {
  const elapsedSeconds = Math.ceil((Date.now() - startMs) / 1000) + 1;
  // All windows are whole hours.
  const stopped = (seconds) => {
    const whole = Math.round(seconds / 3600) * 3600;
    return Math.abs(whole - seconds) <= elapsedSeconds ? whole : seconds;
  };
  const headers = {};
  for (const [name, value] of response.headers) {
    if (name === "x-ratelimit-reset" && isEpoch) headers[name] = stopped(value - startMs / 1000);
    else if (/-reset$|^retry-after$/.test(name)) headers[name] = stopped(value);
    else if (/^ratelimit(-policy)?$/.test(name)) headers[name] = value.replace(/(?<=;t=)\d+/g, stopped).split(", ").sort();
    else if (name.includes("ratelimit")) headers[name] = Number(value);
  }
  return headers;
}

for (const { dialects, groups } of styles) {
  const style = dialects.join() || "none";
  test(`stacked limits match the shared vectors under the headers ${style}`, async (context) => {
    const client = new Client({ url: await cluster.startGateway(context, { QUORATE_GATEWAY_HEADERS: style }), timeoutMs: 20_000 });
    const run = async (vector, [framework, start]) => {
      const key = `{${crypto.randomUUID()}}`;
      const stack = vector.middlewares.map((policies) => ({ client, key: () => key, limits: policies.map((policy) => ({ policy })) }));
      const url = await start(context, ...stack);
      const startMs = Date.now();
      let response;
      for (let sent = 0; sent < vector.requests; sent++) response = await fetch(url);
      const { "retry-after": wait = null, ...headers } = limitHeaders(response, startMs, dialects.includes("x-ratelimit-epoch"));
      const deniedBy = response.ok ? [] : (await response.json()).policies;
      const expectedHeaders = Object.assign({}, ...groups.map((group) => (vector.headers_keeping_outer ?? vector.headers)[group]));
      const name = `${framework}: ${vector.name}`;
      assert.deepEqual(
        [name, response.status, wait, deniedBy, headers],
        [name, vector.status, vector.retry_after, vector.denied_by, expectedHeaders],
      );
    };
    await Promise.all(cases.flatMap((vector) => FRAMEWORKS.map((framework) => run(vector, framework))));
  });
}
