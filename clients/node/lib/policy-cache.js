// The file in which the workers of one machine share what they know about the policies behind a list of URLs.
//
// Invariants: the file can open a policy in an outage, so only a directory that no other user can write is used. No failure
// here fails a call.
"use strict";

/** @type {any} */
const { process, Deno } = globalThis;

/**
 * Returns a module of Node, Bun or Deno. A bundler for another runtime would fail on a `require`.
 * @type {(name: string) => any}
 */
const builtin = (name) => process.getBuiltinModule(`node:${name}`);

/**
 * Returns whether `directory` is private to this user.
 * @param {string} directory
 * @param {boolean} mayCreate
 * @returns {boolean}
 */
function isPrivate(directory, mayCreate) {
  try {
    if (mayCreate) builtin("fs").mkdirSync(directory, { recursive: true, mode: 0o700 });
    const status = builtin("fs").lstatSync(directory);
    // Windows has neither user IDs nor modes.
    return status.isDirectory() && (!process.geteuid || (status.uid === process.geteuid() && (status.mode & 0o077) === 0));
  } catch {
    return false;
  }
}

/**
 * Returns the path of the file for `urls`, if this runtime has a safe place for it.
 * @param {readonly string[]} urls
 * @returns {string | undefined}
 */
function locate(urls) {
  // Deno would stop the program to ask.
  if (Deno && ["env", "read", "write", "sys"].some((name) => Deno.permissions.querySync({ name }).state !== "granted")) return undefined;
  const { isAbsolute, join } = builtin("path");
  const { XDG_CACHE_HOME = "", HOME = "" } = process.env;
  const directories = [];
  if (isAbsolute(XDG_CACHE_HOME)) directories.push(join(XDG_CACHE_HOME, "quorate"));
  else if (isAbsolute(HOME)) directories.push(join(HOME, ".cache", "quorate"));
  // A container's home is often missing or read-only.
  directories.push(join(builtin("os").tmpdir(), `quorate-${process.geteuid?.() ?? "user"}`));
  const directory = directories.find((one) => isPrivate(one, true));
  const name = builtin("crypto").createHash("sha256").update(urls.toSorted().join()).digest("hex").slice(0, 32);
  return directory && join(directory, `http-${name}.json`);
}

class PolicyCache {
  #urls;
  /** @type {string | undefined} */
  #located;

  /** @param {readonly string[]} urls */
  constructor(urls) {
    this.#urls = urls;
  }

  /** @returns {[string, unknown][]} The item of each policy. A missing or damaged file has none. */
  read() {
    try {
      return Object.entries(JSON.parse(builtin("fs").readFileSync(this.#path(), "utf8")).policies);
    } catch {
      return [];
    }
  }

  /**
   * Replaces the file, and returns whether that has worked.
   * @param {Map<string, string>} items
   * @returns {boolean}
   */
  write(items) {
    try {
      const path = this.#path();
      if (!path) return false;
      const fs = builtin("fs");
      const temporary = `${path}.${crypto.randomUUID()}`;
      try {
        fs.writeFileSync(temporary, JSON.stringify({ policies: Object.fromEntries(items) }), { mode: 0o600, flag: "wx" });
        fs.renameSync(temporary, path);
      } finally {
        fs.rmSync(temporary, { force: true });
      }
      return true;
    } catch {
      return false;
    }
  }

  /** @returns {void} */
  remove() {
    try {
      builtin("fs").unlinkSync(this.#path());
    } catch {
      // There is no file.
    }
  }

  /** @returns {string | undefined} */
  #path() {
    // A cleaner of temporary files can remove the directory, and another user can then create it.
    if (!this.#located || !isPrivate(builtin("path").dirname(this.#located), false)) this.#located = locate(this.#urls);
    return this.#located;
  }
}

module.exports = { PolicyCache, builtin };
