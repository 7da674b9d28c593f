// Finds what stands for a request's body in its ID: the raw bytes, or the parsed body with the contents of its files.
//
// Invariant: a body of which any part cannot be seen is an error. It never counts as empty.
"use strict";

const { withStatus } = require("./error.js");
const { headerOf } = require("./headers.js");
const { sha256 } = require("./keys.js");
const { isObject } = require("./options.js");
const { builtin } = require("./policy-cache.js");
const { sleep } = require("./time.js");

/** The most that the limiter itself reads, which it does only from a `Request` of `fetch`. */
const MAX_BUFFERED_BYTES = 2 * 1024 * 1024;
/** It takes only a type that every parser reads alike. The caller chooses the boundary, and could otherwise hide a part of its order in that. */
const BOUNDARY = /^multipart\/[\w-]+(?:;\s*charset=[\w-]+)?;\s*boundary=("?)([\w'+.=-]+)\1(?:;\s*charset=[\w-]+)?$/i;
/** The types whose parsers can return an object without members. */
const MAY_BE_EMPTY = /json|urlencoded/i;
/** How long to wait for the first chunk of a body that no parser has read, and how often to look. */
const [FIRST_CHUNK_WAIT_MS, FIRST_CHUNK_INTERVAL_MS] = [1000, 5];
const PARTIAL_FORM = "a part of the form may be outside request.body and request.files (@fastify/multipart needs attachFieldsToBody: true)";
const REMEDY = "put the limiter after a parser that reads it, or make requestId return { id, bodyDigest }; nothing was charged";

/** @type {(cause: string) => Error} */
const unseen = (cause) => new Error(`cannot bind the request ID to the body, as ${cause}; ${REMEDY}`);

/**
 * @param {Uint8Array[]} parts
 * @returns {Uint8Array<ArrayBuffer>}
 */
function joinBytes(parts) {
  const bytes = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let offset = 0;
  for (const part of parts) {
    bytes.set(part, offset);
    offset += part.length;
  }
  return bytes;
}

/**
 * A retry of a multipart body has a new boundary.
 * @param {Uint8Array} bytes
 * @param {string} type
 * @returns {Uint8Array | string}
 */
function withoutBoundary(bytes, type) {
  const boundary = type.match(BOUNDARY)?.[2];
  // This encoding has a character for each byte.
  const text = boundary ? new TextDecoder("latin1").decode(bytes).trimEnd() : "";
  const [first, last] = [`--${boundary}\r\n`, `\r\n--${boundary}--`];
  if (!(text.startsWith(first) && text.endsWith(last))) return bytes;
  // The list keeps the parts apart, so that moving a boundary changes the result.
  return JSON.stringify(text.slice(first.length, -last.length).split(`\r\n${first}`));
}

/**
 * Reads a copy of the body, and leaves the body itself to the handler.
 * @param {Request} request
 * @returns {Promise<Uint8Array | undefined>} Undefined if it is too large.
 */
async function readCopy(request) {
  const reader = request.clone().body?.getReader();
  const chunks = [];
  let length = 0;
  for (let read = await reader?.read(); read && !read.done; read = await reader?.read()) {
    chunks.push(read.value);
    length += read.value.length;
    if (length <= MAX_BUFFERED_BYTES) continue;
    // This settles only once the other copy is canceled too.
    reader?.cancel().catch(() => {});
    return undefined;
  }
  return joinBytes(chunks);
}

/**
 * @param {any} file An upload of multer, express-fileupload or formidable.
 * @param {string} field The name under which the request lists it.
 * @returns {Promise<unknown[]>}
 */
async function describeUpload(file, field) {
  const path = file.path || file.tempFilePath || file.filepath;
  let content = file.buffer ?? file.data;
  if (path && typeof path === "string") {
    const hash = builtin("crypto").createHash("sha256");
    for await (const chunk of builtin("fs").createReadStream(path)) hash.update(chunk);
    content = hash.digest();
  }
  if (!(content instanceof Uint8Array)) throw unseen("an uploaded file is neither in memory nor on disk");
  return [file.fieldname ?? field, file.originalname ?? file.originalFilename ?? file.name, file.mimetype ?? file.type, content];
}

/**
 * @param {any} request
 * @returns {Promise<unknown[]>}
 */
function uploadsOf({ file, files }) {
  // In Fastify, these are methods.
  const fields = [["", file], ...(isObject(files) ? Object.entries(files) : [])];
  return Promise.all(fields.flatMap(([field, value]) => [value].flat().filter(isObject).map((one) => describeUpload(one, field))));
}

/**
 * Returns a text that differs for any two values that a handler can tell apart.
 * @param {unknown} body
 * @param {unknown[]} uploads
 * @returns {Promise<string>}
 */
async function describe(body, uploads) {
  /** @type {Uint8Array[]} */
  const contents = [];
  /** @type {(value: any) => unknown} */
  const plain = (value) => {
    if (value instanceof Uint8Array) return `bytes ${contents.push(value)}`;
    if (typeof value === "function" || typeof value?.pipe === "function" || typeof value?.arrayBuffer === "function") throw unseen("a part of it is a stream");
    if (typeof value !== "object" || value === null) return `${typeof value} ${value}`;
    // A part of @fastify/multipart refers to the whole body, which no parsed JSON can.
    if (value.fields && value.fields === body) {
      // The `value` of a file is whatever `onFile` has chosen, such as its path.
      const content = value.type === "file" ? value._buf : value.value;
      if (value.type === "file" && !content) throw unseen("an uploaded file is not in memory");
      return plain([value.filename, value.mimetype, content]);
    }
    if (typeof value.toJSON === "function") return plain(value.toJSON());
    if (Symbol.iterator in value) return Array.from(value, plain);
    return { members: Object.entries(value).map(([name, member]) => [name, plain(member)]) };
  };
  const text = JSON.stringify([plain(body), plain(uploads)]);
  return `${text}${await Promise.all(contents.map((bytes) => sha256(/** @type {Uint8Array<ArrayBuffer>} */ (bytes))))}`;
}

/**
 * @param {unknown} request
 * @param {any} stream The request of `node:http` or `node:http2`.
 * @returns {Promise<boolean>}
 */
async function hasBody(request, stream) {
  const length = headerOf(request, "content-length");
  if (length !== undefined) return Number(length) !== 0;
  if (headerOf(request, "transfer-encoding") === undefined) return stream.stream?.endAfterHeaders === false;
  // Listening would end the stream, before a later parser or the handler can read it.
  const hasContent = () => stream.readableDidRead || stream.readableLength > 0;
  const until = performance.now() + FIRST_CHUNK_WAIT_MS;
  while (stream.complete === false && !hasContent() && performance.now() < until) await sleep(FIRST_CHUNK_INTERVAL_MS);
  return !stream.complete || hasContent();
}

/**
 * @param {Request & { cachedBody?(): unknown }} request That of `fetch`, or of Hono.
 * @param {string} type
 * @returns {Promise<Uint8Array | string | undefined>}
 */
async function fetchBodyOf(request, type) {
  if (!request.bodyUsed) {
    const bytes = await readCopy(request);
    return bytes && withoutBoundary(bytes, type);
  }
  const body = await request.cachedBody?.();
  if (body === undefined) throw unseen("the application has already read it");
  /** @type {(content: any) => Promise<Uint8Array>} */
  const bytesOf = async (content) => new Uint8Array(await new Blob([content]).arrayBuffer());
  if (typeof body === "string" || body instanceof ArrayBuffer || body instanceof Blob) return withoutBoundary(await bytesOf(body), type);
  if (!(body instanceof FormData)) return describe(body, []);
  const parts = Array.from(body, async ([field, value]) => (typeof value === "string" ? [field, value] : [field, value.name, value.type, await bytesOf(value)]));
  return describe(await Promise.all(parts), []);
}

/**
 * Returns whether a multipart form has been read by a parser that leaves all of its fields and files on the request.
 * @param {any} request
 * @returns {boolean}
 */
function hasWholeForm(request) {
  const { body, fields, file, files } = request;
  if (typeof body === "string") return true;
  if (request.isMultipart?.()) {
    // Under "keyValues", @fastify/multipart replaces the parts by their values, which leaves no trace of a file that `onFile` has taken.
    const parts = isObject(body) ? Object.values(body).flat() : [];
    return parts.length > 0 && parts.every((part) => part?.fields === body);
  }
  // express-fileupload sets no body for a form without fields.
  if (files === null || (isObject(files) && Object.values(files).flat().some((one) => typeof one?.mv === "function"))) return true;
  const values = isObject(body) ? Object.values(body) : [];
  // The fields of multer and formidable have no prototype, unlike the empty object that Express 4 leaves for an unread body.
  const isBare = isObject(body) && Object.getPrototypeOf(body) === null;
  if (isObject(file) || isObject(files)) return isObject(fields) || isBare || values.length > 0;
  // multer may leave only its fields if there is no file. Those of formidable are all lists.
  return isBare && !values.every(Array.isArray);
}

/**
 * @param {any} request That of any framework.
 * @returns {Promise<Uint8Array | string | undefined>} Undefined if the body is too large to read.
 */
async function bodyOf(request) {
  if (typeof request?.method !== "string") throw unseen("the limiter's argument is no HTTP request");
  const type = headerOf(request, "content-type") ?? "";
  if (request[Symbol.toStringTag] === "Request") return fetchBodyOf(request, type);
  const stream = request.raw ?? request.req ?? request;
  const { body } = request;
  const isUnread = typeof stream.pipe === "function" && !stream.readableDidRead && !stream.readableEnded;
  const hasContent = await hasBody(request, stream);
  if (hasContent && isUnread) {
    // Express's parsers add the member even if they leave the body unread, and Fastify refuses an unknown type itself.
    const isCallersFault = stream === request && "body" in request;
    throw isCallersFault ? withStatus(unseen("no parser has read its content type"), 415) : unseen("it has not been read yet");
  }
  if (body instanceof Uint8Array) return withoutBoundary(body, type);
  // formidable finds this word anywhere in the type.
  if (hasContent && /multipart/i.test(type) && !hasWholeForm(request)) throw unseen(PARTIAL_FORM);
  const uploads = await uploadsOf(request);
  // formidable has the other fields beside its files.
  if (isObject(request.files) && isObject(request.fields)) uploads.push(request.fields);
  // Express 4's parsers leave an empty object if there is no body, or if other middleware reads it.
  const isEmpty = body === undefined || (isObject(body) && Object.keys(body).length === 0 && !MAY_BE_EMPTY.test(type));
  if (!isEmpty || uploads.length > 0) return describe(body, uploads);
  if (hasContent) throw unseen("it was read, but is not in request.body");
  return "";
}

module.exports = { bodyOf, joinBytes };
