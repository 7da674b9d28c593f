//! `quorate-gateway validate`: checks files as the gateway would at its start.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use quorate_core::PolicyDef;
use quorate_core::policy::file::{Problem, parse_file};
use quorate_core::text::{diagnostics, escape};

use super::{note, print, review_environment};
use quorate_http::reload;

use crate::error::Error;
use crate::policy_use::PolicyUse;
use crate::settings::Settings;
use crate::{caps, envoy, forward_auth, listen, open_listener};

/// The policies that exist, by name.
type Policies = BTreeMap<String, PolicyDef>;

/// Checks `paths` or, if there are none, the settings and every file that they name. If there are `policies`, rules may
/// name only the policies in those files.
pub(super) async fn run(settings: &Settings, paths: &[PathBuf], policies: &[PathBuf]) -> Result<(), Error> {
    let known = if policies.is_empty() { None } else { Some(read_policies(policies)?) };
    let is_rules = |path: &PathBuf| path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"));
    let (mut rules, yaml): (Vec<_>, Vec<_>) = paths.iter().cloned().partition(is_rules);
    let (mut results, mut envoy) = (Vec::new(), settings.envoy.clone());
    if paths.is_empty() {
        rules.extend(settings.rules.clone());
        review_environment();
        settings.envoy.review();
        settings.traces.review();
        results.push(settings.cluster.trust().and_then(|trust| settings.cluster.clients(trust)).map(drop));
        results.push(listen::acceptors(&settings.listeners).await.map(drop));
        // The line above has reported any mistake in these settings.
        envoy.open_listener = open_listener::describe(&settings.listeners).await.unwrap_or_default();
    }
    // A gateway that only does forward auth has no directory for Envoy.
    let serves_envoy = rules.is_empty() || envoy.names_directory() || envoy.directory().exists();
    if paths.is_empty() && settings.envoy.uses_xds() {
        results.push(check_xds(&settings.envoy));
    } else if !yaml.is_empty() || (paths.is_empty() && serves_envoy) {
        results.push(check_envoy(&envoy, &yaml, known.as_ref()));
    }
    for path in &rules {
        results.push(check_rules(path, known.as_ref()).await);
    }
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    if errors.is_empty() { Ok(()) } else { Err(Error::Several(errors)) }
}

fn check_envoy(settings: &envoy::Settings, paths: &[PathBuf], known: Option<&Policies>) -> Result<(), Error> {
    let summary = envoy::validate(settings, paths)?;
    let named = summary.policy_places.iter().map(|(policy, (file, line))| (policy, file.as_str(), *line));
    check_policies(named.clone(), known)?;
    let uses = named.filter_map(|((policy, usage), file, line)| usage.warning(known?.get(policy)?, file, line));
    let warnings: Vec<String> = summary.warnings.iter().map(ToString::to_string).chain(uses).collect();
    report(&summary.to_string(), &warnings)
}

fn check_xds(settings: &envoy::Settings) -> Result<(), Error> {
    settings.subscription()?;
    print(b"valid: the settings for xDS; the server was not contacted\n")
}

async fn check_rules(path: &Path, known: Option<&Policies>) -> Result<(), Error> {
    let rules = forward_auth::parse(&reload::read_all(&[path.to_owned()]).await?[0], path)?;
    let file = escape::line(&path.to_string_lossy()).into_owned();
    check_policies(rules.policy_lines.iter().map(|(policy, line)| (policy, file.as_str(), *line)), known)?;
    print(format!("valid: {} in {file}\n", counted(rules.len(), "forward auth rule")).as_bytes())
}

fn report(summary: &str, warnings: &[impl Display]) -> Result<(), Error> {
    warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
    let but = if warnings.is_empty() { String::new() } else { format!(", but {}", counted(warnings.len(), "warning")) };
    print(format!("valid: {summary}{but}\n").as_bytes())
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Fails unless the `named` policies, each with its file and line, are `known` and allow their use. Without `known`,
/// it warns.
fn check_policies<'a>(
    mut named: impl Iterator<Item = (&'a (String, PolicyUse), &'a str, usize)>,
    known: Option<&Policies>,
) -> Result<(), Error> {
    let Some(known) = known else {
        if named.next().is_some() {
            note("note: the names of policies were not checked; add --policies FILE");
        }
        return Ok(());
    };
    let problems = named.filter_map(|((policy, usage), file, line)| {
        Some(Problem { file: file.to_owned(), line, message: mistake(policy, *usage, known)? })
    });
    let problems: Vec<Problem> = problems.take(quorate_core::caps::REPORTED_ERRORS).collect();
    if problems.is_empty() { Ok(()) } else { Err(Error::Rules(problems)) }
}

/// Returns the mistake in one use of the policy `name`, if there is one.
fn mistake(name: &str, usage: PolicyUse, known: &Policies) -> Option<String> {
    match known.get(name) {
        Some(policy) => Some(format!("policy {name:?} {}", usage.refusal(policy)?)),
        None if usage == PolicyUse::Name => {
            let near = known.keys().map(|other| (strsim::osa_distance(name, other), other)).min();
            let hint = near.filter(|(steps, _)| *steps <= 2).map(|(_, other)| format!("; did you mean {other}?"));
            Some(format!("the policy files have no policy {name:?}{}", hint.unwrap_or_default()))
        }
        None => None,
    }
}

fn read_policies(paths: &[PathBuf]) -> Result<Policies, Error> {
    let mut policies = Policies::new();
    for path in paths {
        let bytes =
            read_policy_file(path).map_err(|source| quorate_http::error::Error::Read { path: path.clone(), source })?;
        let file = path.display().to_string();
        let text = diagnostics::text(&bytes).map_err(|why| {
            Error::Rules(vec![Problem { file: file.clone(), line: why.line, message: why.to_string() }])
        })?;
        policies.extend(
            parse_file(text, &file).map_err(Error::Rules)?.defs.into_iter().map(|policy| (policy.name.clone(), policy)),
        );
    }
    Ok(policies)
}

fn read_policy_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(caps::POLICY_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > caps::POLICY_FILE_BYTES {
        return Err(io::Error::other(format!("it is larger than {} MiB", caps::POLICY_FILE_BYTES >> 20)));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn option_that_its_policy_refuses_is_reported_with_its_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rules.yaml");
        let leaky = "algorithm = 'leaky_bucket'\nqueue = 5\nrate = '1/s'";
        let window = "algorithm = 'fixed_window'\nlimit = 5\nwindow = '1s'\ncaller_limit = true";
        for (policy, is_refused) in [(leaky, true), (window, false)] {
            std::fs::write(&path, format!("[[policy]]\nname = 'p'\n{policy}")).unwrap();
            let known = read_policies(std::slice::from_ref(&path)).unwrap();
            std::fs::write(&path, "[[rule]]\npolicy = 'p'\n[[rule]]\npolicy = 'p'\nleave = 1").unwrap();
            let mut results = vec![check_rules(&path, Some(&known)).await];
            for option in [
                "leave: 10%, past_use: false",
                "reserve: {cost: 1}",
                "requests_per_unit: 3, past_use: false",
                "past_use: true",
            ] {
                let first = "domain: d\ndescriptors:\n- {key: a, rate_limit: {policy: p, past_use: false}}";
                std::fs::write(&path, format!("{first}\n- key: b\n  rate_limit: {{policy: p, {option}}}")).unwrap();
                results.push(check_envoy(&envoy::Settings::default(), std::slice::from_ref(&path), Some(&known)));
            }
            for error in results.into_iter().map(|result| result.err().map(|error| error.to_string())) {
                let has_place = error.as_ref().map(|error| error.contains(":5: policy \"p\""));
                assert_eq!(has_place, is_refused.then_some(true), "{error:?}");
            }
        }
    }

    #[tokio::test]
    async fn misspelled_policy_is_reported_with_its_line() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let policies = "policy = [{ name = 'login', algorithm = 'sliding_log', limit = 1, window = '1m' }]";
        let known = read_policies(&[write("policies.toml", policies)]).unwrap();
        let rules = write("rules.toml", "[[rule]]\npolicy = 'login'\n[[rule]]\npolicy = 'logni'");
        let yaml = write("d.yaml", "domain: d\ndescriptors:\n- key: a\n  rate_limit: {policy: logni, past_use: false}");
        let results =
            [check_rules(&rules, Some(&known)).await, check_envoy(&envoy::Settings::default(), &[yaml], Some(&known))];
        for error in results.map(|result| result.unwrap_err().to_string()) {
            let expected = ":4: the policy files have no policy \"logni\"; did you mean login?";
            assert!(error.ends_with(expected) && error.lines().count() == 1, "{error}");
        }
    }
}
