// Keeps what the clients of a test file learn about policies out of the user's cache, and away from other test files.
"use strict";

const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");

const directory = fs.mkdtempSync(path.join(os.tmpdir(), "quorate-cache-"));
process.env.XDG_CACHE_HOME = directory;
process.once("exit", () => fs.rmSync(directory, { recursive: true, force: true }));
