// An Express application that admits 50 requests per user: `node app.js GATEWAY_URL`. It prints its port.
"use strict";

const express = require("express");
const { Client, QuorateStore, expressMiddleware } = require("..");

const client = new Client({ url: process.argv[2], timeoutMs: 20_000 });
/** @type {(request: express.Request) => string} */
const user = (request) => request.params.user;

/**
 * Uses express-rate-limit if it is installed. Otherwise, compares the count as that library does.
 * @returns {express.RequestHandler}
 */
function storeLimit() {
  const store = new QuorateStore({ client });
  try {
    return require("express-rate-limit").rateLimit({ store, windowMs: 3_600_000, limit: 50, keyGenerator: user });
  } catch (error) {
    if (error.code !== "MODULE_NOT_FOUND") throw error;
  }
  store.init({ windowMs: 3_600_000 });
  return (request, response, next) => {
    store.increment(user(request)).then(({ totalHits }) => (totalHits > 50 ? response.sendStatus(429) : next()), next);
  };
}

const server = express()
  .set("env", "test")
  .get("/store/:user", storeLimit(), (_, response) => response.end())
  .get("/middleware/:user", expressMiddleware({ client, policy: "fifty", key: user }), (_, response) => response.end())
  .listen(0, "127.0.0.1", () => console.log(server.address().port));
