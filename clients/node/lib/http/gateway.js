// Collects the attempts of one turn of the event loop for one gateway, and sends them in batches if those reach it.
//
// Invariant: the attempts of a batch have the same `stop`. So the connection closes exactly when their callers give up, and
// the gateway drops or refunds the unfinished ones, as it does for a single request.
"use strict";
/** @import { Attempt, Outcome } from "./answers.js" */
/** @import { Receiver } from "./endpoint.js" */
/** @import { Context } from "./runtime.js" */

const { QuorateError } = require("../error.js");
const { LEADER_HEADER } = require("../url-search.js");
const { PROXY_OUTAGES, networkError, noAnswer, parse, read } = require("./answers.js");
const { Batching } = require("./batching.js");
const { Endpoint } = require("./endpoint.js");
const { headerMerger } = require("./merged-headers.js");
const { builtin, captureContext, nextTurn } = require("./runtime.js");

const ROUTES = new Set("check peek refund reserve settle adjust block reset permits/take permits/renew permits/release".split(" "));
const MAX_BATCH_BYTES = 65_536;
/** This many calls leave before the end of the turn, so that the cluster decides them while a busy server reads further requests. */
const EARLY_BATCH_CALLS = 8;
const BATCH_OVERHEAD_BYTES = '{"calls":[]}'.length;
const CALL_OVERHEAD_BYTES = '{"":},'.length;
/** A proxy may send these after it has forwarded the request, so they do not show that nothing ran. */
const PROXY_TIMEOUTS = [408, 499];
/** Some firewalls refuse a request without a user agent. */
const PLAIN_HEADERS = { "user-agent": "node", accept: "*/*" };
const ASKING_HEADERS = { ...PLAIN_HEADERS, "quorate-batch": "?1" };
const BATCH_HEADERS = { ...ASKING_HEADERS, accept: "application/x-ndjson" };

const byteLength = builtin("node:buffer")?.Buffer.byteLength;

/** @typedef {{ attempt: Attempt, context: Context, resolve: (outcome: Outcome) => void }} Pending */
/** @typedef {{ calls: Pending[], bytes: number }} Batch */

/**
 * Any other call waits for the end of the turn, or it could be written to a connection whose closing no poll has seen yet.
 * @type {(pending: Pending) => boolean}
 */
const isResentIfLost = ({ attempt }) => attempt.call.isResentIfLost === true;

/**
 * @param {Attempt} attempt
 * @returns {boolean}
 */
function isBatchable({ call, headers, body }) {
  // The headers of a batch apply to all its calls.
  if (headers["idempotency-key"] !== undefined || headers["quorate-attempt"] !== undefined) return false;
  // An unpaired surrogate in one caller's key could make the gateway refuse the whole batch.
  return ROUTES.has(call.route) && !body.includes("\\ud");
}

/**
 * @param {Attempt} one
 * @param {Attempt} other
 * @returns {boolean}
 */
function haveSameHeaders({ headers: one }, { headers: other }) {
  return (
    one.authorization === other.authorization &&
    one["quorate-attempt-only"] === other["quorate-attempt-only"] &&
    one["quorate-max-delay-ms"] === other["quorate-max-delay-ms"] &&
    one["quorate-refund-if-late"] === other["quorate-refund-if-late"]
  );
}

/**
 * @param {Pending} pending
 * @param {unknown} cause
 * @param {boolean} isSent
 */
function fail({ attempt, resolve }, cause, isSent) {
  const { url, stop } = attempt;
  // The cause has the same depth as with `fetch`.
  resolve(stop.aborted ? noAnswer(attempt) : networkError(url, new Error("request failed", { cause }), isSent));
}

class Gateway {
  #endpoint;
  #mayBatch;
  #batching;
  #mergeHeaders = headerMerger();
  /** @type {Pending[]} */
  #pending = [];

  /**
   * @param {string} base
   * @param {{ mayBatch: boolean, usesNodeHttp: boolean }} options
   */
  constructor(base, { mayBatch, usesNodeHttp }) {
    this.#endpoint = new Endpoint(base, usesNodeHttp);
    this.#mayBatch = mayBatch;
    this.#batching = new Batching(this.#endpoint);
  }

  /**
   * Makes one attempt. It never rejects.
   * @param {Attempt} attempt
   * @returns {Promise<Outcome>}
   */
  post(attempt) {
    return new Promise((resolve) => {
      // A server gets each request in a callback of its own, so a microtask would find only one call.
      const count = this.#pending.push({ attempt, context: captureContext(), resolve });
      if (count === 1) void nextTurn().then(() => this.#flush());
      // The other calls of this callback still join the batch.
      else if (count === EARLY_BATCH_CALLS) process.nextTick(() => this.#pending.every(isResentIfLost) && this.#flush());
    });
  }

  #flush() {
    const maxCalls = this.#mayBatch ? this.#batching.maxCalls : 1;
    /** @type {Map<unknown, Batch[]>} */
    const byStop = new Map();
    /** @type {Pending[][]} */
    const requests = [];
    for (const pending of this.#pending.splice(0)) {
      const { attempt } = pending;
      if (maxCalls === 1 || !isBatchable(attempt)) {
        requests.push([pending]);
        continue;
      }
      let batches = byStop.get(attempt.stop);
      if (!batches) byStop.set(attempt.stop, (batches = []));
      const bytes = byteLength(attempt.body) + attempt.call.route.length + CALL_OVERHEAD_BYTES;
      let batch = batches.findLast((one) => haveSameHeaders(one.calls[0].attempt, attempt));
      if (!batch || batch.calls.length >= maxCalls || batch.bytes + bytes > MAX_BATCH_BYTES) {
        batch = { calls: [], bytes: BATCH_OVERHEAD_BYTES };
        batches.push(batch);
        requests.push(batch.calls);
      }
      batch.calls.push(pending);
      batch.bytes += bytes;
    }
    for (const calls of requests) {
      if (calls.length === 1) this.#sendOne(calls[0]);
      else void this.#sendBatch(calls);
    }
  }

  /** @param {Pending} pending */
  #sendOne(pending) {
    const { call, url, headers, body, stop, unsentStop } = pending.attempt;
    let head = { status: 0, headers: {} };
    let text = "";
    /** @type {Receiver} */
    const receiver = {
      unsentStop,
      isResentIfLost: call.isResentIfLost,
      start: (status, received) => {
        head = { status, headers: received };
        this.#batching.recordOffer(received);
        call.identity?.recordDelivery();
      },
      read: (more) => {
        text += more;
        return true;
      },
      end: () => pending.resolve(read(url, head.status, head.headers, parse(text))),
      fail: (cause, isSent) => fail(pending, cause, isSent),
    };
    const allHeaders = this.#mergeHeaders(headers, this.#mayBatch ? ASKING_HEADERS : PLAIN_HEADERS);
    pending.context.runInAsyncScope(() => this.#endpoint.post(call.route, allHeaders, body, stop, receiver));
  }

  /** @param {Pending[]} calls */
  async #sendBatch(calls) {
    const { headers, stop, timeoutMs } = calls[0].attempt;
    const allHeaders = this.#mergeHeaders(headers, BATCH_HEADERS);
    if (!this.#batching.isOn) await this.#batching.probe(allHeaders, timeoutMs);
    if (!this.#batching.isOn) {
      for (const pending of calls) this.#sendOne(pending);
      return;
    }
    const body = `{"calls":[${calls.map(({ attempt }) => `{"${attempt.call.route}":${attempt.body}}`).join()}]}`;
    calls[0].context.runInAsyncScope(() => this.#endpoint.post("batch", allHeaders, body, stop, this.#batchReceiver(calls)));
  }

  /**
   * @param {Pending[]} calls
   * @returns {Receiver}
   */
  #batchReceiver(calls) {
    const unanswered = new Set(calls);
    let status = 0;
    let text = "";
    /** @type {string | undefined} */
    let leader;
    const readLine = (/** @type {string} */ line) => {
      const answer = parse(line);
      const pending = calls[answer?.index];
      if (!unanswered.delete(pending)) return;
      const headers = answer.headers ?? {};
      if (leader !== undefined && leader !== "self") headers[LEADER_HEADER] = leader;
      pending.resolve(read(pending.attempt.url, answer.status, headers, answer.body));
    };
    const recordOutcome = (/** @type {boolean} */ isRefused) => {
      if (unanswered.size < calls.length) this.#batching.recordAnswer();
      else this.#batching.recordFailure(isRefused);
    };
    return {
      isResentIfLost: calls.every(isResentIfLost),
      start: (received, headers) => {
        status = received;
        leader = headers[LEADER_HEADER];
        this.#batching.recordOffer(headers);
        for (const { attempt } of calls) attempt.call.identity?.recordDelivery();
      },
      read: (more) => {
        text += more;
        if (status !== 200 || !more.includes("\n")) return true;
        const lines = text.split("\n");
        text = lines.pop() ?? "";
        lines.forEach(readLine);
        return unanswered.size > 0;
      },
      end: () => {
        if (status === 200 && text !== "") readLine(text);
        recordOutcome(!PROXY_OUTAGES.includes(status));
        for (const pending of unanswered) {
          const { url } = pending.attempt;
          if (isRefusal(status)) this.#sendOne(pending);
          else if (status !== 200) pending.resolve(read(url, status, {}, parse(text)));
          else if (unanswered.size < calls.length) fail(pending, new Error("the batch ended without this call's answer"), true);
          else pending.resolve(new QuorateError("protocol", `the batch for ${url} got no answer of a gateway`, { mayHaveCharged: true }));
        }
      },
      fail: (cause, isSent) => {
        if (isSent) recordOutcome(isRefusal(status));
        for (const pending of unanswered) {
          if (isRefusal(status)) this.#sendOne(pending);
          else fail(pending, cause, isSent);
        }
      },
    };
  }
}

/**
 * Returns whether the status of a batch shows that none of its calls ran.
 * @param {number} status
 * @returns {boolean}
 */
function isRefusal(status) {
  return status >= 300 && status < 500 && !PROXY_TIMEOUTS.includes(status);
}

module.exports = { Gateway };
