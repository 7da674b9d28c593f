// Fuzzes the client's HTTP/1.1 parser with mutated responses, beside the parser of `node:http`.
//
// A short run with a fixed seed is part of the tests. QUORATE_FUZZ_SECONDS makes a long one, and QUORATE_SEED selects other inputs.
"use strict";

const assert = require("node:assert/strict");
const { Buffer } = require("node:buffer");
const http = require("node:http");
const { Duplex } = require("node:stream");
const { test } = require("node:test");
const { ResponseParser } = require("../lib/http/response-parser.js");

const SHORT_RUN_INPUTS = 5000;
const SEEDS = [
  'HTTP/1.1 200 OK\r\nContent-Length: 16\r\nKeep-Alive: timeout=5\r\n\r\n{"allowed":true}',
  "HTTP/1.1 429\r\nRetry-After: 1\r\nTransfer-Encoding: chunked\r\n\r\n1;a=b\r\n\xc3\r\n02\r\n\xa9a\r\n0\r\nTrailer: x\r\n\r\n",
  "\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n",
  "HTTP/1.0 503 Busy\r\nConnection: keep-alive\r\nContent-Length: 2\r\n\r\n{}",
  "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{}",
];
const WORDS = [
  ...["\r\n", "\r", "\n", " ", "\t", ":", ",", ";", "0", "1", "a", "\0", "\v", "\xa0", "\xe2\x82", "chunked", "close", "101"],
  ...["Content-Length: 2\r\n", "Transfer-Encoding: chunked\r\n", "Connection: upgrade\r\n", "__proto__: a\r\n", "0\r\n\r\n"],
];

/**
 * `node:http` departs from RFC 9110 and 9112 here, so it is no reference. It ends a status line with two carriage returns, takes
 * a status below 100 or an unrequested 101 as final, and counts a tab or a blank line after `chunked` as a part of the value.
 */
const MISREAD_BY_NODE = /HTTP\/\d\.\d (?:0|101|[^\r]*\r\r)|chunked *(?:\t|\r\n[\t ]+\r\n)/i;

/** Returns a function that draws an integer below its argument. */
function generator(seed) {
  let state = seed >>> 0 || 1;
  return (bound) => {
    state ^= state << 13;
    state ^= state >>> 17;
    state ^= state << 5;
    return (state >>> 0) % bound;
  };
}

function mutate(text, below) {
  const other = SEEDS[below(SEEDS.length)];
  const start = below(other.length);
  const insertions = ["", String.fromCharCode(below(256)), WORDS[below(WORDS.length)], other.slice(start, start + below(40))];
  const lineEnd = text.indexOf("\r\n", below(text.length + 1));
  const at = lineEnd >= 0 && below(2) === 0 ? lineEnd + below(3) : below(text.length + 1);
  return text.slice(0, at) + insertions[below(insertions.length)] + text.slice(at + below(2) * below(4));
}

/** Returns what the client makes of `pieces`, or `undefined` unless they are a whole response. */
function parse(pieces) {
  const seen = { body: "" };
  const parser = new ResponseParser({ start: (status, headers) => Object.assign(seen, { status, headers }), read: (text) => (seen.body += text) });
  try {
    for (const piece of pieces) parser.feed(piece);
    parser.end();
  } catch (error) {
    assert.match(error.code, /^HPE_/, error);
    return undefined;
  }
  return parser.isDone || parser.endsWithConnection ? { ...seen, keepsAlive: parser.keepsAlive } : undefined;
}

/** Resolves to the status and the body that `node:http` finds in `text`, or to `undefined` unless that is a whole response. */
function parseWithNode(text, options) {
  const socket = new Duplex({ read() {}, write: (_bytes, _encoding, done) => done() });
  socket.push(Buffer.from(text, "latin1"));
  socket.push(null);
  return new Promise((resolve) => {
    const request = http.request({ method: "POST", createConnection: () => socket, ...options }, (response) => {
      let body = "";
      response.setEncoding("utf8").on("data", (piece) => (body += piece));
      response.on("end", () => resolve({ status: response.statusCode, body })).on("error", () => resolve(undefined));
    });
    request.on("error", () => resolve(undefined)).on("upgrade", () => resolve(undefined)).end();
  });
}

async function check(text, at) {
  const ours = parse([text]);
  assert.deepEqual(parse([text.slice(0, at), text.slice(at)]), ours, "the result depends on where the bytes are split");
  assert.deepEqual(parse([...text]), ours, "the result depends on where the bytes are split");
  // Before version 9, Node's parser accepts malformed line ends.
  if (parseInt(process.versions.llhttp) < 9 || MISREAD_BY_NODE.test(text)) return ours !== undefined;
  const strict = await parseWithNode(text);
  if (strict) assert.deepEqual(ours && { status: ours.status, body: ours.body }, strict, "node:http has another result");
  // The lenient parser also takes a bare line feed for the end of a line, as a proxy may have meant it.
  const lenient = ours?.keepsAlive && (await parseWithNode(text, { insecureHTTPParser: true }));
  if (lenient) assert.deepEqual({ status: ours.status, body: ours.body }, lenient, "the connection is kept after a doubtful end");
  return ours !== undefined;
}

test("a mutated response has one result however it is split, and that of node:http", async (context) => {
  const { QUORATE_SEED: seed = "1", QUORATE_FUZZ_SECONDS: seconds } = process.env;
  const below = generator(Number(seed));
  const isOver = (inputs) => (seconds ? process.uptime() >= Number(seconds) : inputs >= SHORT_RUN_INPUTS);
  let [inputs, accepted] = [0, 0];
  for (; !isOver(inputs); inputs++) {
    let text = SEEDS[below(SEEDS.length)];
    for (let left = below(5); left >= 0; left--) text = mutate(text, below);
    accepted += await check(text, below(text.length + 1)).catch((error) => {
      throw new Error(`${JSON.stringify(text)} fails, as input ${inputs} of seed ${seed}`, { cause: error });
    });
  }
  context.diagnostic(`${inputs} inputs, of which ${accepted} were responses, in ${Math.round(process.cpuUsage().user / 1e6)} CPU seconds`);
  assert.ok(accepted > inputs / 10 && accepted < inputs / 2, `${accepted} of ${inputs} inputs were accepted`);
});
