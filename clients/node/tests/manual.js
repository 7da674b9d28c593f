// Turns the code blocks of the manual into a project that has this package installed.
"use strict";

const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");

const PACKAGE = path.join(__dirname, "..");
const MODULES = path.join(PACKAGE, "node_modules");

/**
 * Returns the code blocks of a page. A block's first line may name its file.
 * @param {string} page Its path under `docs`.
 * @param {...string} languages
 * @returns {{ name: string | undefined, code: string }[]}
 */
function codeBlocks(page, ...languages) {
  const text = fs.readFileSync(path.join(PACKAGE, "../../docs", page), "utf8");
  const blocks = text.matchAll(new RegExp(`^\`{3}(?:${languages.join("|")})\n(.*?)^\`{3}`, "gms"));
  return Array.from(blocks, ([, code]) => ({ name: code.match(/^\/\/ (\S+)\.[jt]s\n/)?.[1], code }));
}

/**
 * Creates a project that lasts until the test ends, and returns its directory.
 * @param {import("node:test").TestContext} test
 * @param {Record<string, string>} files
 * @param {string[]} libraries
 * @returns {string}
 */
function createProject(test, files, libraries) {
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "quorate-"));
  test.after(() => fs.rmSync(directory, { recursive: true }));
  // Through a link, the package would find its development dependencies.
  for (const name of ["package.json", ...require("../package.json").files]) {
    fs.cpSync(path.join(PACKAGE, name), path.join(directory, "node_modules/quorate", name), { recursive: true });
  }
  for (const name of libraries) fs.symlinkSync(path.join(MODULES, name), path.join(directory, "node_modules", name));
  for (const [name, text] of Object.entries({ "package.json": '{ "type": "module" }', ...files })) {
    fs.writeFileSync(path.join(directory, name), text);
  }
  return directory;
}

module.exports = { MODULES, codeBlocks, createProject };
