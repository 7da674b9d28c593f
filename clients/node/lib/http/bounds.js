// The bounds of connections and responses, with or without a tracer.
"use strict";

module.exports = {
  /** Shorter than the idle timeouts of common proxies, so that the client closes first. */
  IDLE_TIMEOUT_MS: 4000,
  CONNECT_TIMEOUT_MS: 10_000,
  /** How long a response may stay open after its last useful byte. */
  DRAIN_TIMEOUT_MS: 250,
  MAX_IDLE_CONNECTIONS: 256,
  MAX_RESPONSE_CHARACTERS: 64 * 2 ** 20,
};
