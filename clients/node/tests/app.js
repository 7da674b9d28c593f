// An Express application that admits 50 requests per user: `node app.js GATEWAY_URL`. It prints its port.
"use strict";

const express = require("express");
const { rateLimit } = require("express-rate-limit");
const { Client, QuorateStore, expressMiddleware } = require("..");

const client = new Client({ url: process.argv[2], timeoutMs: 20_000 });
/** @type {(request: express.Request) => string} */
const user = (request) => request.params.user;
const storeLimit = rateLimit({ store: new QuorateStore({ client }), windowMs: 3_600_000, limit: 50, keyGenerator: user });

const server = express()
  .set("env", "test")
  .get("/store/:user", storeLimit, (_, response) => response.end())
  .get("/middleware/:user", expressMiddleware({ client, policy: "fifty", key: user }), (_, response) => response.end())
  .listen(0, "127.0.0.1", () => console.log(server.address().port));
