// Middleware for Express.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { admitter } = require("./admission.js");
const { ABANDON } = require("./client.js");
const { sleep } = require("./time.js");

/**
 * @param {Api.Admission} admission
 * @param {Api.ExpressResponse} response
 * @returns {Promise<boolean>} Whether the request may proceed.
 */
async function apply(admission, response) {
  for (const [name, value] of Object.entries(admission.headers)) response.setHeader(name, value);
  if (!admission.allowed) {
    response.statusCode = admission.status;
    response.end(admission.body);
    return false;
  }
  const { decision } = admission;
  // This precedes the delay, so that the application can refund a request that is closed meanwhile.
  if (decision && response.locals) response.locals.quorate = decision;
  if (decision?.delayMs) await sleep(decision.delayMs);
  return true;
}

/** @type {typeof Api.expressMiddleware} */
function expressMiddleware(settings) {
  const admit = admitter("expressMiddleware", settings);
  /** @type {Api.CheckingClient & { [ABANDON]?: (grant: Api.Decision) => void }} */
  const client = settings.client;
  const undoesGrants = settings.refundIfLate !== false;

  /** @type {typeof apply} */
  async function applyOrAbandon(admission, response) {
    try {
      return await apply(admission, response);
    } catch (error) {
      // Setting a header fails if other middleware has answered meanwhile, as after a timeout. The handler then never runs.
      if (undoesGrants && admission.allowed && admission.decision) client[ABANDON]?.(admission.decision);
      throw error;
    }
  }

  return (request, response, next) => {
    admit(/** @type {Parameters<typeof admit>[0]} */ (request), response)
      .then((admission) => applyOrAbandon(admission, response))
      .then(
        (proceeds) => proceeds && next(),
        // Without an error, `next` would serve the request unchecked.
        (error) => next(error || new Error("cannot check the rate limit: a function of the request failed without an error")),
      );
  };
}

module.exports = { expressMiddleware };
