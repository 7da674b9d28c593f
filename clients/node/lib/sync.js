// Validates the state of a subscription, and repeats a sync until its revision holds.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { QuorateError } = require("./error.js");
const { only } = require("./options.js");
const { backoffMs, sleep } = require("./time.js");

const MAX_ATTEMPTS = 20;
const FIRST_BACKOFF_MS = 20;
const LONGEST_BACKOFF_MS = 1000;

/**
 * Only an explicit null removes a plan. JSON would also turn NaN into null.
 * @param {Api.PlanState | undefined} state
 * @param {string} name
 * @returns {string | null}
 */
function planOf(state, name) {
  if (typeof state?.plan === "string" || state?.plan === null) return state.plan;
  throw new TypeError(`${name} needs a plan, as in { plan: "pro" }, or { plan: null } for none`);
}

/**
 * @param {Api.NextPlan} next
 * @returns {object}
 */
function nextBody(next) {
  const plan = planOf(next, "next");
  const { at, anchor } = only(next, ["plan", "at", "anchor"]);
  return { plan, at, anchor: anchor ?? undefined };
}

/**
 * @param {Api.PlanState} state
 * @returns {object}
 */
function stateBody(state) {
  const plan = planOf(state, "the state that is passed or returned to syncPlan");
  const { anchor, next = null } = only(state, ["plan", "anchor", "next"]);
  return { plan, anchor: anchor ?? undefined, next: next === null ? undefined : nextBody(next) };
}

/**
 * Gets the revision, reads the state and syncs it, in that order. Starts again if the revision has become stale.
 * @param {() => Promise<string>} getRevision
 * @param {Api.ReadPlanState} read
 * @param {(state: Api.PlanState, revision: string) => Promise<Api.PlanChangeResult>} sync
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.PlanChangeResult>}
 */
async function syncLatest(getRevision, read, sync, signal) {
  let mayHaveCharged = false;
  for (let attempt = 1; ; attempt++) {
    /** @type {(error: unknown) => never} */
    const rethrow = (error) => {
      // A sync whose answer was lost may itself have made the revision stale.
      if (error instanceof QuorateError) error.mayHaveCharged ||= mayHaveCharged;
      throw error;
    };
    const revision = await getRevision().catch(rethrow);
    const state = await read();
    try {
      return await sync(state, revision).catch(rethrow);
    } catch (error) {
      if (!(error instanceof QuorateError) || error.code !== "stale_revision" || attempt === MAX_ATTEMPTS) throw error;
      mayHaveCharged = error.mayHaveCharged;
    }
    await sleep(backoffMs(attempt - 1, FIRST_BACKOFF_MS, LONGEST_BACKOFF_MS), signal);
  }
}

module.exports = { stateBody, syncLatest };
