// Parses the HTTP/1.1 response to one POST request, as it arrives.
//
// Invariant: a response that is not framed beyond doubt is an error, or the last on its connection. So no call can get
// another call's answer.
"use strict";
/** @import { Receiver } from "./endpoint.js" */

const { builtin } = require("./runtime.js");

const MAX_HEAD_BYTES = 64 * 1024;
const VERSION = "HTTP/";
/** The versions that `node:http` accepts. Some proxies copy that of their upstream. */
const STATUS_LINE = /^HTTP\/(?:0\.9|1\.[01]|2\.0) [1-9]\d\d(?: |\r\n)/;
const CHUNK_SIZE = /^0*[\da-f]{1,12}(?=[\t ;]|$)/i;
const ENDS_IN_CHUNKED = /(?:^|,[\t ]*)chunked$/i;
/** Its sender may have meant it to end a line, which would hide a header or a chunk from this parser. */
const BARE_CR_OR_LF = /\r[^\n]|(?<!\r)\n/;
/** Continues a header on the next line. */
const FOLD = /\r\n[\t ]/g;
const NOT_ASCII = /[\x80-\xff]/;

const StringDecoder = builtin("node:string_decoder")?.StringDecoder;

/**
 * @param {string} cause
 * @param {string} [code] As `node:http` has it.
 * @returns {Error}
 */
function malformed(cause, code = "HPE_INVALID_RESPONSE") {
  return Object.assign(new Error(`the response is malformed: ${cause}`), { code });
}

/** @type {(character: string | undefined) => boolean} */
const isBlank = (character) => character === " " || character === "\t";

/**
 * Returns a slice of `text` without the spaces and tabs at its ends. `trim` would also remove the byte 0xa0.
 * @param {string} text
 * @param {number} start
 * @param {number} end
 * @returns {string}
 */
function headerValue(text, start, end) {
  while (start < end && isBlank(text[start])) start++;
  while (start < end && isBlank(text[end - 1])) end--;
  return text.slice(start, end);
}

/**
 * @param {string} lines
 * @returns {void}
 */
function checkLineEndings(lines) {
  if (BARE_CR_OR_LF.test(lines)) throw malformed("a line does not end with a carriage return and a line feed");
}

/**
 * @param {string} text The lines of the headers.
 * @returns {Record<string, string>}
 */
function parseHeaders(text) {
  /** @type {Record<string, string>} */
  const headers = {};
  for (let at = 0; at < text.length; ) {
    const lineEnd = text.indexOf("\r\n", at);
    const colon = text.indexOf(":", at);
    if (isBlank(text[at]) || colon <= at || colon > lineEnd || text.charCodeAt(colon - 1) <= 32) throw malformed("a header has no name");
    const name = text.slice(at, colon).toLowerCase();
    const value = headerValue(text, colon + 1, lineEnd);
    if (typeof headers[name] !== "string") headers[name] = value;
    else if (name !== "retry-after") headers[name] += `, ${value}`;
    at = lineEnd + 2;
  }
  return headers;
}

class ResponseParser {
  #receiver;
  /** @type {"head" | "body" | "chunk size" | "chunk" | "chunk end" | "trailer" | "done"} */
  #state = "head";
  /** An incomplete head or line. */
  #rest = "";
  /** The bytes that the body or the chunk lacks. Infinite if the body ends with the connection. */
  #missingBytes = 0;
  /** @type {{ write: (bytes: Uint8Array) => string, end: () => string } | undefined} */
  #decoder;
  /** Whether the connection can take another request after this response. */
  keepsAlive = false;
  /** How long the server says that it keeps an idle connection. */
  idleTimeoutMs = Infinity;

  /** @param {Pick<Receiver, "start"> & { read: (text: string) => void }} receiver */
  constructor(receiver) {
    this.#receiver = receiver;
  }

  get isDone() {
    return this.#state === "done";
  }

  /** Whether the end of the connection completes the response. */
  get endsWithConnection() {
    return this.#missingBytes === Infinity;
  }

  /**
   * Throws if the response is malformed.
   * @param {string} bytes One character for each byte.
   * @returns {void}
   */
  feed(bytes) {
    const text = this.#rest + bytes;
    let at = 0;
    while (at < text.length && !this.isDone) {
      const next = this.#step(text, at);
      if (next === at) break;
      at = next;
    }
    this.#rest = text.slice(at);
    if (this.isDone) this.keepsAlive &&= this.#rest === "";
    else if (this.#rest.length > MAX_HEAD_BYTES) throw malformed("its headers are too large", "HPE_HEADER_OVERFLOW");
  }

  /**
   * Ends the body. An incomplete last character becomes U+FFFD.
   * @returns {void}
   */
  end() {
    const rest = this.#decoder?.end();
    if (rest) this.#receiver.read(rest);
  }

  /**
   * @param {string} text
   * @param {number} at
   * @returns {number} The end of the part that starts at `at`, or `at` if that is incomplete.
   */
  #step(text, at) {
    if (this.#state === "head") return at + this.#head(text.slice(at));
    if (this.#state === "body" || this.#state === "chunk") {
      const piece = text.slice(at, Math.min(at + this.#missingBytes, text.length));
      this.#missingBytes -= piece.length;
      if (this.#missingBytes === 0) this.#state = this.#state === "body" ? "done" : "chunk end";
      // A character may span two pieces.
      if (NOT_ASCII.test(piece)) this.#decoder ??= new StringDecoder();
      this.#receiver.read(this.#decoder ? this.#decoder.write(Uint8Array.from(piece, (byte) => byte.charCodeAt(0))) : piece);
      return at + piece.length;
    }
    const end = text.indexOf("\r\n", at);
    if (end < 0) return at;
    checkLineEndings(text.slice(at, end + 2));
    if (this.#state === "chunk size") {
      const size = CHUNK_SIZE.exec(text.slice(at, end));
      if (!size) throw malformed("a chunk has no size");
      this.#missingBytes = parseInt(size[0], 16);
      this.#state = this.#missingBytes > 0 ? "chunk" : "trailer";
    } else if (this.#state === "chunk end") {
      if (end > at) throw malformed("a chunk exceeds its size");
      this.#state = "chunk size";
    } else if (end === at) {
      this.#state = "done";
    }
    return end + 2;
  }

  /**
   * @param {string} text
   * @returns {number} The length of the head, or 0 if it is incomplete.
   */
  #head(text) {
    if (text[0] === "\r" || text[0] === "\n") return 1;
    if (!text.startsWith(VERSION) && !VERSION.startsWith(text)) throw malformed("it is not HTTP", "HPE_INVALID_CONSTANT");
    const end = text.indexOf("\r\n\r\n");
    checkLineEndings(end < 0 ? text : text.slice(0, end + 2));
    if (end < 0) return 0;
    if (!STATUS_LINE.test(text)) throw malformed("it has no status");
    const status = Number(text.slice(9, 12));
    if (status === 101) throw malformed("it switches to another protocol");
    if (status < 200) return end + 4;
    const headers = parseHeaders(text.slice(text.indexOf("\r\n") + 2, end + 2).replace(FOLD, " "));
    const { connection, "content-length": length, "transfer-encoding": encoding } = headers;
    if (status === 204 || status === 304) {
      this.#state = "done";
    } else if (encoding && length !== undefined) {
      throw malformed("it has both a transfer encoding and a length");
    } else if (encoding && ENDS_IN_CHUNKED.test(encoding)) {
      this.#state = "chunk size";
    } else {
      if (length !== undefined && !/^\d{1,15}$/.test(length)) throw malformed("its length is invalid");
      this.#missingBytes = length === undefined ? Infinity : Number(length);
      this.#state = this.#missingBytes > 0 ? "body" : "done";
    }
    const isPersistent = text.startsWith("HTTP/1.1") ? connection === undefined || !/close/i.test(connection) : /keep-alive/i.test(connection ?? "");
    this.keepsAlive = isPersistent && !this.endsWithConnection;
    this.idleTimeoutMs = Number(headers["keep-alive"]?.match(/timeout=(\d+)/)?.[1] ?? Infinity) * 1000;
    this.#receiver.start(status, headers);
    return end + 4;
  }
}

module.exports = { ResponseParser };
