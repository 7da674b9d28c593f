"use strict";

const globals = ["AbortController", "AbortSignal", "Blob", "FormData", "ReadableStream", "Request", "Response", "TextDecoder", "TextEncoder", "URL", "crypto", "fetch", "performance"];
const nodeGlobals = ["__dirname", "clearInterval", "clearTimeout", "console", "process", "setInterval", "setTimeout", "structuredClone"];
const rules = [
  ...["curly", "eqeqeq", "no-constant-condition", "no-dupe-keys", "no-empty", "no-fallthrough", "no-shadow", "no-undef"],
  ...["no-unreachable", "no-unsafe-finally", "no-unsafe-optional-chaining", "no-unused-vars", "no-useless-escape"],
  ...["no-var", "prefer-const", "strict"],
];

module.exports = [
  {
    languageOptions: {
      sourceType: "commonjs",
      globals: Object.fromEntries([...globals, ...nodeGlobals].map((name) => [name, "readonly"])),
    },
    rules: { ...Object.fromEntries(rules.map((name) => [name, "error"])), curly: ["error", "multi-line"] },
  },
];
