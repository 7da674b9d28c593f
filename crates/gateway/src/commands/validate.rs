//! `quorate-gateway validate`: checks files as the gateway would at its start.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use quorate_core::policy::file::{Problem, parse_file};
use quorate_core::text::{diagnostics, escape};

use super::{note, print, review_environment};
use quorate_http::reload;

use crate::error::Error;
use crate::settings::Settings;
use crate::{caps, envoy, forward_auth, listen};

/// The names of the policies that exist.
type Names = BTreeSet<String>;

/// Checks `paths` or, if there are none, the settings and every file that they name. If there are `policies`, rules may
/// name only the policies in those files.
pub(super) async fn run(settings: &Settings, paths: &[PathBuf], policies: &[PathBuf]) -> Result<(), Error> {
    let known = if policies.is_empty() { None } else { Some(policy_names(policies)?) };
    let is_rules = |path: &PathBuf| path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"));
    let (mut rules, yaml): (Vec<_>, Vec<_>) = paths.iter().cloned().partition(is_rules);
    let mut results = Vec::new();
    if paths.is_empty() {
        rules.extend(settings.rules.clone());
        review_environment();
        settings.envoy.review();
        settings.traces.review();
        results.push(settings.cluster.trust().and_then(|trust| settings.cluster.clients(trust)).map(drop));
        results.push(listen::acceptors(&settings.listeners).await.map(drop));
    }
    if paths.is_empty() && settings.envoy.uses_xds() {
        results.push(check_xds(&settings.envoy));
    // A gateway that only does forward auth has no directory for Envoy.
    } else if !yaml.is_empty() || (paths.is_empty() && (rules.is_empty() || settings.envoy.directory().exists())) {
        results.push(check_envoy(&settings.envoy, &yaml, known.as_ref()));
    }
    for path in &rules {
        results.push(check_rules(path, known.as_ref()).await);
    }
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    if errors.is_empty() { Ok(()) } else { Err(Error::Several(errors)) }
}

fn check_envoy(settings: &envoy::Settings, paths: &[PathBuf], known: Option<&Names>) -> Result<(), Error> {
    let summary = envoy::validate(settings, paths)?;
    let named = summary.policy_places.iter().map(|(policy, (file, line))| (policy.as_str(), file.as_str(), *line));
    check_policies(named, known)?;
    report(&summary.to_string(), &summary.warnings)
}

fn check_xds(settings: &envoy::Settings) -> Result<(), Error> {
    settings.subscription()?;
    print(b"valid: the settings for xDS; the server was not contacted\n")
}

async fn check_rules(path: &Path, known: Option<&Names>) -> Result<(), Error> {
    let rules = forward_auth::parse(&reload::read_all(&[path.to_owned()]).await?[0], path)?;
    let file = escape::line(&path.to_string_lossy()).into_owned();
    check_policies(rules.policy_lines.iter().map(|(policy, line)| (policy.as_str(), file.as_str(), *line)), known)?;
    report(&format!("{} in {file}", counted(rules.len(), "forward auth rule")), &rules.warnings)
}

fn report(summary: &str, warnings: &[impl Display]) -> Result<(), Error> {
    warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
    let but = if warnings.is_empty() { String::new() } else { format!(", but {}", counted(warnings.len(), "warning")) };
    print(format!("valid: {summary}{but}\n").as_bytes())
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Fails unless the `named` policies, each with its file and line, are `known`. Without `known`, it warns.
fn check_policies<'a>(
    mut named: impl Iterator<Item = (&'a str, &'a str, usize)>,
    known: Option<&Names>,
) -> Result<(), Error> {
    let Some(known) = known else {
        if named.next().is_some() {
            note("note: the names of policies were not checked; add --policies FILE");
        }
        return Ok(());
    };
    let unknown = named.filter(|(policy, ..)| !known.contains(*policy)).take(quorate_core::caps::REPORTED_ERRORS);
    let problem = |(policy, file, line): (&str, &str, usize)| {
        let near = known.iter().map(|name| (strsim::osa_distance(policy, name), name)).min();
        let hint = near.filter(|(steps, _)| *steps <= 2).map(|(_, name)| format!("; did you mean {name}?"));
        let message = format!("the policy files have no policy {policy:?}{}", hint.unwrap_or_default());
        Problem { file: file.to_owned(), line, message }
    };
    let problems: Vec<Problem> = unknown.map(problem).collect();
    if problems.is_empty() { Ok(()) } else { Err(Error::Rules(problems)) }
}

fn policy_names(paths: &[PathBuf]) -> Result<Names, Error> {
    let mut names = Names::new();
    for path in paths {
        let bytes =
            read_policy_file(path).map_err(|source| quorate_http::error::Error::Read { path: path.clone(), source })?;
        let file = path.display().to_string();
        let text = diagnostics::text(&bytes).map_err(|why| {
            Error::Rules(vec![Problem { file: file.clone(), line: why.line, message: why.to_string() }])
        })?;
        names.extend(parse_file(text, &file).map_err(Error::Rules)?.defs.into_iter().map(|policy| policy.name));
    }
    Ok(names)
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
    async fn misspelled_policy_is_reported_with_its_line() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let policies = "policy = [{ name = 'login', algorithm = 'sliding_log', limit = 1, window = '1m' }]";
        let known = policy_names(&[write("policies.toml", policies)]).unwrap();
        let rules = write("rules.toml", "[[rule]]\npolicy = 'login'\n[[rule]]\npolicy = 'logni'");
        let yaml = write("d.yaml", "domain: d\ndescriptors:\n- key: a\n  rate_limit: {policy: logni}");
        let results =
            [check_rules(&rules, Some(&known)).await, check_envoy(&envoy::Settings::default(), &[yaml], Some(&known))];
        for error in results.map(|result| result.unwrap_err().to_string()) {
            let expected = ":4: the policy files have no policy \"logni\"; did you mean login?";
            assert!(error.ends_with(expected) && error.lines().count() == 1, "{error}");
        }
    }
}
