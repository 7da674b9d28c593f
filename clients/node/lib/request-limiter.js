// A limiter for any other framework. It returns the admission, or wraps a handler that returns a `Response` of `fetch`.
"use strict";
/** @import * as Api from "../types.d.ts" */

const { admitAndStart, admitter } = require("./admission.js");
const { wrap } = require("./fetch-handler.js");

/** @type {typeof Api.requestLimiter} */
function requestLimiter(settings) {
  const admit = admitter("requestLimiter", settings, ["ifUnchecked"]);
  /** @type {(request: any, second?: any) => Promise<any>} */
  return async (request, second) => {
    if (typeof second === "function") return wrap(admit, { request }, ({ decision }) => second(decision));
    if (second !== undefined && typeof second?.getHeader !== "function") {
      throw new TypeError("the second argument must be a response with getHeader or a handler, or be left out; nothing was charged");
    }
    const admission = await admitAndStart(admit, { request, response: second });
    if (!admission.allowed) return admission;
    const { headers, decision, permit } = admission;
    return { allowed: true, headers, ...(decision && { decision }), ...(permit && { release: permit.release }) };
  };
}

module.exports = { requestLimiter };
