// The part of `just bench-features` that runs in Node. It prints the median time of each feature in seconds, as JSON.
"use strict";

const { Client } = require("..");

const FEWEST_CALLS = 3;

const [url, customers, seconds] = process.argv.slice(2);
const client = new Client({ url });

/**
 * @param {AsyncIterable<unknown>} rows
 * @returns {Promise<unknown[]>}
 */
async function all(rows) {
  const list = [];
  for await (const row of rows) list.push(row);
  return list;
}

/** @type {Record<string, (key: string, id: string) => Promise<unknown>>} */
const FEATURES = {
  peek: (key) => client.peek("rate", key),
  check: (key) => client.check("rate", key),
  "check of two limits": (key) => client.checkAll([{ policy: "rate", key }, { policy: "quota", key }]),
  "check with an ID": (key, requestId) => client.check("quota", key, { requestId }),
  "reserve and settle": async (key) => client.settle(String((await client.reserve("rate", key, { cost: 5 })).handle), 3),
  "permit and release": async (key) => client.releasePermit(String((await client.takePermit("jobs", key)).handle)),
  adjust: (key) => client.adjust("rate", key, 2),
  block: (key) => client.block("signin", key, 1000),
  reset: (key) => client.reset("rate", key),
  "override set": (key) => client.setOverride("signin", key, { limit: 9 }),
  "plan assign": (key) => client.assignPlan(key, "pro"),
  "usage get": (key) => client.usage("quota", key),
  "credits add": (key, id) => client.addCredits("quota", key, 10, { id }),
  "credits get": (key) => client.credits("quota", key),
  explain: (key) => client.explain(key),
  "usage list": () => all(client.listUsage("quota")),
  "plan members": () => all(client.planMembers("pro")),
};

/** @returns {Promise<void>} */
async function main() {
  /** @type {Record<string, number>} */
  const medians = {};
  let number = 0;
  for (const [name, call] of Object.entries(FEATURES)) {
    const [times, end] = [/** @type {number[]} */ ([]), performance.now() + Number(seconds) * 1000];
    while (times.length < FEWEST_CALLS || performance.now() < end) {
      const start = performance.now();
      await call(`customer-${++number % Number(customers)}`, `node-${number}`);
      times.push(performance.now() - start);
    }
    medians[name] = times.sort((one, other) => one - other)[times.length >> 1] / 1000;
  }
  console.log(JSON.stringify(medians));
}

void main();
