//! The header `Quorate-Policies`, from which a caller learns what to do if it later gets no answer.

use http::{HeaderName, HeaderValue};
use quorate_client::Client;
use quorate_core::{AlgorithmDef, Mode, OnUnavailable, PolicyDef};

use super::response::Response;

const POLICIES: HeaderName = HeaderName::from_static("quorate-policies");

/// Adds one item for each of the `policies` of a call, unless `client` lacks one.
pub(super) fn add<'a>(client: &Client, policies: impl Iterator<Item = &'a str>, response: &mut Response) {
    let mut text = String::new();
    for name in policies {
        let Some(item) = client.with_policy(name, |it| [fallback(it), parameter(it)]) else { return };
        text.extend([if text.is_empty() { "" } else { ", " }].into_iter().chain(item));
    }
    if let Ok(value) = HeaderValue::try_from(text) {
        response.headers_mut().insert(POLICIES, value);
    }
}

fn fallback(policy: &PolicyDef) -> &'static str {
    match (policy.mode, policy.on_unavailable) {
        (Mode::Enforce, OnUnavailable::FailClosed) => "closed",
        (Mode::Enforce, OnUnavailable::Local { .. }) => "local",
        _ => "open",
    }
}

fn parameter(policy: &PolicyDef) -> &'static str {
    match policy.algorithm {
        _ if policy.record_usage => ";billed",
        AlgorithmDef::Concurrency { .. } => ";permit",
        AlgorithmDef::LeakyBucket { .. } if policy.algorithm.is_quota() => ";paced;quota",
        AlgorithmDef::LeakyBucket { .. } => ";paced",
        _ if policy.algorithm.is_quota() => ";quota",
        _ => "",
    }
}
