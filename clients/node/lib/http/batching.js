// Decides whether calls may go to one URL in batches.
//
// A gateway's offer does not show that a proxy in front of it forwards batches, and a charge in a failed batch cannot be
// repeated. So batches start only after a probe has come through, and again after a batch that got no answer.
"use strict";
/** @import { Endpoint } from "./endpoint.js" */

const { Stop } = require("../stop.js");
const { sleep } = require("../time.js");
const { parse } = require("./answers.js");
const { captureContext } = require("./runtime.js");

/** Its call names no route, so the gateway refuses that call without executing or counting it. */
const PROBE_BODY = '{"calls":[{}]}';
const PROBE_TIMEOUT_MS = 5000;
/** How long calls wait for the first probe, both as a share of their timeout and in milliseconds. */
const WAIT_SHARE = 0.1;
const LONGEST_WAIT_MS = 1000;
/** The pause after the second failure in a row. It doubles with each further one. */
const FIRST_PAUSE_MS = 1000;
const LONGEST_PAUSE_MS = 8000;
const REFUSED_PAUSE_MS = 60_000;

/** A probe belongs to no caller's trace. */
const rootContext = captureContext();

class Batching {
  #endpoint;
  /** @type {"off" | "probing" | "on"} */
  #state = "off";
  /** Aborts once the first probe has ended, or a call has waited for it in vain. */
  #firstProbe = new Stop();
  #failures = 0;
  #pausedUntil = -Infinity;
  /** The most calls in a batch, as the gateway has last said. */
  maxCalls = 1;

  /** @param {Endpoint} endpoint */
  constructor(endpoint) {
    this.#endpoint = endpoint;
  }

  get isOn() {
    return this.#state === "on";
  }

  /** @param {Record<string, string>} headers Those of a response. */
  recordOffer(headers) {
    const calls = Number(headers["quorate-batch"]);
    if (Number.isInteger(calls) && calls > 0) this.maxCalls = calls;
  }

  /** Records that a call in a batch got its answer. */
  recordAnswer() {
    this.#failures = 0;
  }

  /**
   * Records that no call of a batch got its answer.
   * @param {boolean} isRefused Whether the response shows that this was no outage.
   */
  recordFailure(isRefused) {
    if (this.isOn) this.#pause(isRefused);
  }

  /**
   * Sends a probe if one is due. It waits briefly for the first one, which saves a burst a connection for each call.
   * @param {Record<string, string>} headers Those of a batch.
   * @param {number} timeoutMs That of its calls.
   * @returns {Promise<void>}
   */
  async probe(headers, timeoutMs) {
    if (this.#state === "off" && performance.now() >= this.#pausedUntil) this.#sendProbe(headers);
    await sleep(Math.min(timeoutMs * WAIT_SHARE, LONGEST_WAIT_MS), this.#firstProbe);
    this.#firstProbe.abort();
  }

  /** @param {Record<string, string>} headers */
  #sendProbe(headers) {
    this.#state = "probing";
    const stop = new Stop();
    // Unlike other timers, this one lets the process exit.
    AbortSignal.timeout(PROBE_TIMEOUT_MS).addEventListener("abort", () => stop.abort());
    let status = 0;
    let text = "";
    const end = () => {
      if (status === 200 && parse(text)?.index === 0) this.#state = "on";
      else this.#pause(status > 0 && status < 500);
      this.#firstProbe.abort();
    };
    rootContext.runInAsyncScope(() => {
      this.#endpoint.post("batch", headers, PROBE_BODY, stop, {
        // The timers of waiting calls may be a test's fake ones, which keep no process alive.
        unawaited: this.#firstProbe,
        start: (received) => (status = received),
        read: (more) => {
          text += more;
          return !more.includes("\n");
        },
        end,
        fail: end,
      });
    });
  }

  /** @param {boolean} isRefused */
  #pause(isRefused) {
    const backoffMs = this.#failures === 0 ? 0 : Math.min(FIRST_PAUSE_MS * 2 ** (this.#failures - 1), LONGEST_PAUSE_MS);
    this.#failures++;
    this.#state = "off";
    this.#pausedUntil = performance.now() + (isRefused ? REFUSED_PAUSE_MS : backoffMs);
  }
}

module.exports = { Batching };
