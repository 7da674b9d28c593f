import { Counter, Registry } from "prom-client";

/** Returns a registry with the metrics of Quorate's Rust client, and the `onDecision` that counts them. */
export function createMetrics() {
  const registry = new Registry();
  /** @type {(name: string, help: string, labelNames: string[]) => Counter} */
  const counter = (name, help, labelNames) => new Counter({ name, help, labelNames, registers: [registry] });
  const decisions = counter("quorate_client_decisions_total", "Limit decisions", ["policy", "outcome", "by"]);
  const degraded = counter("quorate_client_degraded_total", "Limits that a fallback decided", ["policy", "by", "reason"]);
  const errors = counter("quorate_client_errors_total", "Limits whose check failed", ["policy", "kind"]);

  /** @param {import("quorate").DecisionEvent} event */
  function onDecision({ policies, decision, error }) {
    for (const policy of policies) {
      if (!decision || (decision.cause && !decision.allowed)) {
        errors.inc({ policy, kind: (error ?? decision?.cause)?.code });
        continue;
      }
      // A limit that failed open is not listed, and neither is one that a denial made needless.
      const limit = decision.limits.find((one) => one.policy === policy);
      if (!limit && !decision.allowed) continue;
      const by = decision.degraded && !limit ? "fail_open" : decision.decidedBy;
      const denial = limit?.shadow ? "shadow_denied" : "denied";
      decisions.inc({ policy, outcome: limit?.allowed === false ? denial : "allowed", by });
      if (decision.degraded) degraded.inc({ policy, by, reason: decision.cause?.code ?? "unavailable" });
    }
  }
  return { registry, onDecision };
}
