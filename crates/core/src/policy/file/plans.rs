//! Reads the `[[plan]]` tables of a policy file, and applies them to policies.

use std::collections::{BTreeMap, HashMap};

use toml::Spanned;
use toml::de::DeValue;

use super::parts::Part;
use super::{File, List, PolicyFile, Problem};
use crate::caps;
use crate::policy::fields::{Mistake, unknown};
use crate::policy::override_fields::read_numbers;
use crate::policy::validate::name_problem;
use crate::policy::{FieldProblem, Override, PlanLimit, PolicyDef, suggest};
use crate::text::escape;

const FIELDS: [&str; 2] = ["name", "limits"];
const EXAMPLE: &str = "limits.POLICY = { limit = 1000 }";

/// A plan as a policy file defines it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlanSpec {
    /// The plan's name.
    pub name: String,
    /// The policies that it names, each with its numbers. They need not be in the same file.
    pub limits: Vec<(String, Override)>,
    /// The 1-based line of its table.
    pub line: usize,
}

impl PlanSpec {
    /// Creates a plan that is not from a file.
    pub fn new(name: impl Into<String>, limits: Vec<(String, Override)>) -> PlanSpec {
        PlanSpec { name: name.into(), limits, line: 0 }
    }

    /// Makes this the plan of its name in `policies`. Those that it does not name lose the plan.
    ///
    /// # Errors
    /// Fails if it names a policy that is missing, or that its numbers do not suit.
    pub fn apply_to(&self, policies: &mut [PolicyDef]) -> Result<(), FieldProblem> {
        let problem = |message| FieldProblem { field: "limits", message: format!("plan {:?}: {message}", self.name) };
        for policy in policies.iter_mut().filter(|policy| policy.plan(&self.name).is_some()) {
            policy.plans.retain(|limit| limit.plan != self.name);
        }
        for (name, numbers) in &self.limits {
            let policy = policies.iter_mut().find(|policy| policy.name == *name);
            let policy = policy.ok_or_else(|| problem(format!("there is no policy {name:?}")))?;
            if let Some(found) = policy.number_problems(numbers, caps::UNITS, false).pop() {
                return Err(problem(format!("policy {name:?}: {}", found.message)));
            }
            policy.set_plan(PlanLimit::new(&self.name, numbers.clone()));
        }
        Ok(())
    }
}

impl PolicyFile {
    /// Returns the policies to write if the file is applied on top of `active`: its own, and then the others that its
    /// plans change. Plans that the file does not define stay as they are. `file_name` is for errors.
    ///
    /// # Errors
    /// Returns a problem for each plan that cannot be [applied](PlanSpec::apply_to).
    pub fn merged_with(&self, active: &[PolicyDef], file_name: &str) -> Result<Vec<PolicyDef>, Vec<Problem>> {
        let mut others: BTreeMap<&str, &PolicyDef> = active.iter().map(|policy| (&*policy.name, policy)).collect();
        let mut all = self.defs.clone();
        for policy in &mut all {
            policy.plans = others.remove(&*policy.name).map(|old| old.plans.clone()).unwrap_or_default();
        }
        all.extend(others.values().map(|policy| (*policy).clone()));
        let problem = |plan: &PlanSpec| {
            let message = plan.apply_to(&mut all).err()?.message;
            Some(Problem { file: escape::line(file_name).into_owned(), line: plan.line, message })
        };
        let problems: Vec<Problem> = self.plans.iter().filter_map(problem).take(caps::REPORTED_ERRORS).collect();
        all.retain(|policy| others.get(&*policy.name) != Some(&policy));
        if problems.is_empty() { Ok(all) } else { Err(problems) }
    }
}

impl File<'_> {
    /// Returns the file's plans, and adds their numbers to those of `policies` that they name.
    pub(super) fn plans(&mut self, list: &List<'_>, policies: &mut [PolicyDef]) -> Vec<PlanSpec> {
        let mut by_name: HashMap<_, _> = policies.iter_mut().map(|policy| (policy.name.clone(), policy)).collect();
        let (mut plans, mut first_lines, mut limits) = (Vec::new(), HashMap::new(), 0);
        list.read("plan", |part, value| {
            if limits <= caps::PLAN_LIMITS {
                self.reject_duplicate_name(part, "plan", value, &mut first_lines);
                let plan = self.plan(part, value, &mut by_name);
                limits += plan.as_ref().map_or(1, |plan| plan.limits.len().max(1));
                plans.extend(plan);
            }
        });
        if limits > caps::PLAN_LIMITS {
            self.add(list.start, format!("the file's plans have more than {} limits together", caps::PLAN_LIMITS));
        }
        plans
    }

    fn plan(
        &mut self,
        part: &Part,
        value: &Spanned<DeValue<'_>>,
        policies: &mut HashMap<String, &mut PolicyDef>,
    ) -> Option<PlanSpec> {
        let start = part.locate(value.span().start);
        let Some(name) = value.get_ref().get("name").and_then(|name| name.get_ref().as_str()) else {
            self.add(start, "each plan must be a [[plan]] table with a name in quotes".to_owned());
            return None;
        };
        if let Some(problem) = name_problem(name) {
            self.add(start, format!("the plan's {problem}"));
            return None;
        }
        for (key, _) in value.get_ref().as_table()?.iter().filter(|(key, _)| !FIELDS.contains(&&**key.get_ref())) {
            let problem = unknown("field", key.get_ref(), &FIELDS, suggest::field(key.get_ref(), &FIELDS));
            self.add(part.locate(key.span().start), format!("plan {name:?}: {problem}, as in {EXAMPLE}"));
        }
        let limits = value.get_ref().get("limits").and_then(|limits| limits.get_ref().as_table());
        let Some(limits) = limits.filter(|limits| !limits.is_empty()) else {
            let advice = format!("write {EXAMPLE}, or limits.POLICY = {{}} to keep the policy's numbers");
            self.add(start, format!("plan {name:?} names no policy; {advice}"));
            return None;
        };
        let mut plan = PlanSpec { name: name.to_owned(), limits: Vec::new(), line: self.lines.at(start) };
        for (key, numbers) in limits.iter().take(caps::PLAN_LIMITS + 1) {
            let policy: &str = key.get_ref();
            let numbers = self.plan_limit(part, name, (policy, numbers), policies.get_mut(policy).map(|it| &mut **it));
            plan.limits.extend(numbers.map(|numbers| (policy.to_owned(), numbers)));
        }
        Some(plan)
    }

    /// Reads the numbers of `plan` under the policy `name`, and adds them to `policy` if the file defines it.
    fn plan_limit(
        &mut self,
        part: &Part,
        plan: &str,
        (name, value): (&str, &Spanned<DeValue<'_>>),
        policy: Option<&mut PolicyDef>,
    ) -> Option<Override> {
        let at = part.locate(value.span().start);
        if let Some(problem) = name_problem(name) {
            self.add(at, format!("plan {plan:?}: a policy's {problem}"));
            return None;
        }
        let of = format!("plan {plan:?}, policy {name:?}: ");
        let problem = match value.get_ref().as_table() {
            None => Some(format!("write the numbers as a table, as in {EXAMPLE}")),
            Some(table) if table.values().any(|value| value.get_ref().is_table()) => {
                Some("put a policy's name in quotes if it has a dot, as in limits.\"a.b\"".to_owned())
            }
            Some(_) if policy.as_ref().is_some_and(|policy| policy.plans.len() >= caps::PLANS_PER_POLICY) => {
                Some(format!("at most {} plans can name one policy", caps::PLANS_PER_POLICY))
            }
            Some(_) => None,
        };
        if let Some(problem) = problem {
            self.add(at, format!("{of}{problem}"));
            return None;
        }
        let numbers = self.read_table(
            part,
            value,
            "plan",
            |_| of,
            |fields, literals| {
                let numbers = read_numbers(fields, literals)?;
                let problems = policy.as_ref().map(|policy| policy.number_problems(&numbers, caps::UNITS, false));
                let mistakes = Vec::from_iter(problems.into_iter().flatten().map(|problem| Mistake {
                    field: fields.iter().position(|given| given.name == problem.field),
                    missing: false,
                    message: problem.message,
                }));
                if mistakes.is_empty() { Ok(numbers) } else { Err(mistakes) }
            },
        )?;
        policy.into_iter().for_each(|policy| policy.set_plan(PlanLimit::new(plan, numbers.clone())));
        Some(numbers)
    }
}
