//! The key that a command means, and the warnings if it probably matches no request, or the command can have no effect.
//!
//! The warnings are found before the command runs, because it may give the key state. They never change its result, and a
//! lookup that fails or is forbidden only makes them less exact.

mod targets;

use quorate_client::admin::KeyReport;
use quorate_core::Mode;
use quorate_core::caps::LIMITS_PER_CHECK;
use quorate_core::text::escape;

use self::targets::{Purpose, Target};
use super::cli::Command;
use super::runtime::block_on;
use crate::connect;
use crate::exit::Code;
use crate::global::Global;
use crate::key_spelling::{is_bare, is_limits_key, lasting_key, problem, quoted};
use crate::output::note;
use crate::views::keys::spelling_hint;

/// The default policy of the adapters. The names of their other policies start with it.
const ADAPTER_POLICY: &str = "counters";

/// Replaces each key of `command` by its hashed form, if callers are counted under that. A command that is a caller itself keeps
/// its keys. Returns the warnings.
pub(super) fn hash_secrets(global: &Global, command: &mut Command) -> Vec<String> {
    let mut is_meant: fn(&KeyReport) -> bool = |_| false;
    let mut keys: Vec<(Option<&String>, &mut String)> = Vec::new();
    match command {
        Command::Audit(args) => keys.extend(args.key.as_mut().map(|key| (None, key))),
        Command::Erase(args) => (is_meant, keys) = (connect::is_known, vec![(None, &mut args.key)]),
        Command::Peek(args) => {
            keys.push((Some(&args.policy), &mut args.key));
            keys.extend(args.also.iter_mut().take(LIMITS_PER_CHECK).map(|it| (Some(&it.policy), &mut it.key)));
        }
        other => match targets::first(other) {
            None | Some((_, _, Purpose::Charge)) => {}
            Some((policy, key, purpose)) => {
                if purpose == Purpose::Lift {
                    is_meant = |report| report.key_override.is_some() || report.blocked_until.is_some();
                }
                keys.push((policy, key));
            }
        },
    }
    let mut warnings = Vec::new();
    for (policy, key) in keys {
        let _ = block_on(async {
            let found = Box::pin(connect::hashed_key(global, policy.map(String::as_str), key, is_meant)).await;
            warnings.extend(found.warning);
            if let Some(hashed) = found.hashed {
                note(&format!("quorate: the command applies to {}, the hashed form of this key", quoted(&hashed)));
                *key = hashed;
            }
            Ok(Code::Ok)
        });
    }
    warnings
}

/// Returns the warnings about the keys of `command`, without a prefix.
pub(super) fn find(global: &Global, command: &mut Command) -> Vec<String> {
    let mut targets = targets::of(command);
    targets.retain(|it| !matches!(it.purpose, Purpose::Charge | Purpose::Refer) || problem(&it.key).is_some());
    targets.truncate(LIMITS_PER_CHECK);
    let mut warnings = Vec::new();
    if !targets.is_empty() {
        // The command itself reports a runtime that cannot start.
        let _ = block_on(async {
            for target in &targets {
                warnings.extend(Box::pin(warnings_for(global, target)).await);
            }
            Ok(Code::Ok)
        });
    }
    warnings.dedup();
    warnings
}

/// Returns whether callers have used the key. A block or an override does not show that.
fn is_used(report: &KeyReport) -> bool {
    let has_usage = match report.used {
        Some(_) => connect::has_own_usage(report),
        None => connect::has_own_state(report) && report.blocked_until.is_none(),
    };
    report.denials > 0 || has_usage
}

fn is_adapters(report: &KeyReport) -> bool {
    report.def.caller_limit && report.def.name.split('-').next() == Some(ADAPTER_POLICY)
}

async fn warnings_for(global: &Global, target: &Target) -> Vec<String> {
    let (policy, key, purpose) = (target.policy.as_deref(), target.key.as_str(), target.purpose);
    let misspelled = problem(key).map(|problem| {
        format!("the key \"{}\" {problem}; the command applies only to a key with exactly this text", escape::line(key))
    });
    let reports = connect::key_reports(global, policy, key).await;
    let has_usage = reports.iter().flatten().any(is_used);
    if purpose == Purpose::Charge {
        return if has_usage || reports.is_none() { Vec::new() } else { Vec::from_iter(misspelled) };
    }
    let report = reports.iter().flatten().next();
    let mut warnings = Vec::new();
    if matches!(purpose, Purpose::Deny | Purpose::Override) {
        warnings.extend(limited_effect(target, report));
    }
    if has_usage && misspelled.is_none() {
        return warnings;
    }

    let mut active = connect::active_keys(global, policy).await;
    let mut is_checked = active.iter().any(|active| active == key);
    if matches!(purpose, Purpose::Deny | Purpose::Override | Purpose::Lift) {
        active = active.into_iter().map(|key| lasting_key(&key).unwrap_or(key)).collect();
        is_checked |= active.iter().any(|active| active == key);
    }
    let similar = connect::most_similar(active, key);
    // An operator's own check makes any key active, so a likelier key outweighs that.
    if !(is_checked || has_usage) || !similar.is_empty() {
        warnings.extend(misspelled);
    }
    let is_lifted = purpose == Purpose::Lift && report.is_some_and(|it| it.has_state || it.key_override.is_some());
    if is_checked || has_usage || is_lifted || purpose == Purpose::Refer || connect::is_long_descriptor(key) {
        return warnings;
    }
    if !similar.is_empty() {
        warnings.push(format!("the key had no usage; {}", spelling_hint(&similar).trim_end()));
    } else if let Some(report) = report {
        warnings.extend(counted_elsewhere(global, key, report).await);
    }
    warnings
}

/// Returns the reason why a block or an override of the right key may not hold.
fn limited_effect(target: &Target, report: Option<&KeyReport>) -> Option<String> {
    if let Some(lasting) = lasting_key(&target.key) {
        return Some(format!(
            "an adapter counts only one period under this key, so the effect ends with that period; for all periods, \
             use {}",
            quoted(&lasting)
        ));
    }
    let report = report?;
    if report.def.mode != Mode::Enforce {
        return Some(format!("policy {} is not enforced, so it denies no key", report.def.name));
    }
    (target.purpose == Purpose::Override && is_adapters(report) && !is_limits_key(&target.key)).then(|| {
        "an adapter cannot raise a limit that the application computes for each request, except with --unlimited".into()
    })
}

/// Returns a warning if an adapter probably counts an unused key under another policy, or with a prefix.
async fn counted_elsewhere(global: &Global, key: &str, report: &KeyReport) -> Option<String> {
    if !report.def.caller_limit {
        return None;
    }
    let others = connect::key_reports(global, None, key).await.unwrap_or_default();
    if let Some(other) = others.iter().find(|other| other.def.caller_limit && is_used(other)) {
        return Some(format!(
            "the key had no usage under {}; did you mean the policy {}?",
            report.def.name, other.def.name
        ));
    }
    (is_adapters(report) && is_bare(key)).then(|| {
        "the key had no usage, and the adapters' keys have more parts, as in 'rl:KEY' or 'LIMITER/KEY/index/5/1/hour'; \
         `quorate keys top` shows them"
            .into()
    })
}
