// Tells a proxy that does not forward `/v1/give-up` from an outage, although both can answer 503.
//
// Invariant: the route counts as missing only while every test has found that the cluster answers a peek, and that something
// other than a gateway refuses a give-up right afterward. A timeout proves nothing: a cluster that cannot commit may answer peeks.
"use strict";
/** @import { Call, Transport } from "./transport.js" */

const { QuorateError, fromGateway, proxyStatuses } = require("./error.js");
const { limitsOf } = require("./transport.js");

/** No proxy's timeout is this short. */
const PROMPT_REFUSAL_MS = 100;

/**
 * Returns whether `error` may be the answer of a proxy that has sent the call to no gateway.
 * @param {unknown} error
 * @param {number} elapsedMs
 * @returns {boolean}
 */
function isRefusal(error, elapsedMs) {
  if (!(error instanceof QuorateError) || fromGateway.has(error) || error.code === "deadline") return false;
  const status = proxyStatuses.get(error);
  return status === 502 || status === 503 || elapsedMs < PROMPT_REFUSAL_MS;
}

class GiveUpRoute {
  #transport;
  /** The time of the first in an unbroken series of refusals. */
  #refusedSince = Infinity;

  /** @param {Transport} transport */
  constructor(transport) {
    this.#transport = transport;
  }

  /** Records evidence that the route works, or that there is an outage. */
  reset() {
    this.#refusedSince = Infinity;
  }

  /**
   * Returns whether every test since `time` has found the route missing, and there was one by then.
   * @param {number} time
   * @returns {boolean}
   */
  isMissingSince(time) {
    return this.#refusedSince <= time;
  }

  /**
   * Sends a peek, and then `giveUp` to each gateway once.
   * @param {Omit<Call, "timeoutMs">} giveUp
   * @param {{ body: object }} charge
   * @returns {Promise<boolean>} Whether the give-up has succeeded.
   */
  async test(giveUp, charge) {
    const transport = this.#transport;
    const peek = await transport.probe(limitsOf(charge) ?? []).catch(() => undefined);
    if (!peek || peek.body.degraded === true) {
      this.reset();
      return false;
    }
    const sentAt = performance.now();
    try {
      await transport.send({ ...giveUp, timeoutMs: transport.timeoutMs, isRepeatable: true, isProbe: true, isUrgent: true });
      this.reset();
      return true;
    } catch (error) {
      if (isRefusal(error, performance.now() - sentAt)) this.#refusedSince = Math.min(this.#refusedSince, sentAt);
      else this.reset();
      return false;
    }
  }
}

module.exports = { GiveUpRoute };
