// The tests of batches and connections again, over `node:http`, which the client uses while a tracer listens.
"use strict";

const assert = require("node:assert/strict");
const diagnostics = require("node:diagnostics_channel");
const { after } = require("node:test");

let requests = 0;
diagnostics.subscribe("http.client.request.start", () => requests++);
after(() => assert.ok(requests > 100, `${requests} requests`));

require("./batch.test.js");
require("./transport.test.js");
