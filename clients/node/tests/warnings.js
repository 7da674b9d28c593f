// Reads the package's log in a test.
"use strict";

/**
 * Returns an array that gets each warning until the test ends.
 * @param {import("node:test").TestContext} context
 * @returns {string[]}
 */
function captureWarnings(context) {
  const lines = [];
  context.mock.method(console, "warn", (line) => lines.push(line));
  return lines;
}

module.exports = { captureWarnings };
