//! Tests of the whole service on a fake cluster, whose clock stands at a full hour.

mod answers;
mod charging;
mod costs;
mod credits;
mod lifecycle;
mod plans;
mod reports;
mod secrets;

use std::fs;

use quorate_client::testing::FakeCluster;
use quorate_http::unserved::Reason;
use tempfile::TempDir;

use super::proto::{Code, Entry, RateLimitDescriptor, RateLimitOverride, Unit};
use super::*;

const BUCKET: &str = r#"
[[policy]]
name = "bucket"
algorithm = "token_bucket"
capacity = 2
refill = "1/m"
max_cost = 2
"#;

/// The rules of the domain `d`, in addition to those of a test.
const RULES: &str = "domain: d
descriptors:
  - {key: one, rate_limit: {unit: hour, requests_per_unit: 1}}
  - {key: ten, rate_limit: {unit: day, requests_per_unit: 10}}
  - {key: free, rate_limit: {unlimited: true}}
  - {key: bucket, rate_limit: {policy: bucket, past_use: false}}
";

struct Service {
    rls: Rls,
    cluster: FakeCluster,
    root: TempDir,
}

impl Service {
    async fn new(rules: &str) -> Service {
        Service::with(rules, |_| {}).await
    }

    async fn with(rules: &str, configure: impl FnOnce(&mut Settings)) -> Service {
        let cluster = FakeCluster::from_toml(&format!("{POLICIES}{BUCKET}")).unwrap();
        let (root, mut settings) = directory(&format!("{RULES}{rules}"));
        configure(&mut settings);
        let client = cluster.connect().await.unwrap();
        Service { rls: Rls::new(settings, client.clone()).unwrap().with_limits(client.limits()), cluster, root }
    }

    /// Returns another gateway with the same rules and cluster.
    async fn twin(&self) -> Service {
        let rls = Rls::new(self.rls.0.settings.clone(), self.cluster.connect().await.unwrap()).unwrap();
        Service { rls, cluster: self.cluster.clone(), root: tempfile::tempdir().unwrap() }
    }

    /// Applies `policies`, and waits until the service knows them.
    async fn apply(&self, policies: &str) {
        let before = self.rls.0.client.policy_defs().version();
        self.cluster.apply_toml(policies).unwrap();
        while self.rls.0.client.policy_defs().version() == before {
            tokio::task::yield_now().await;
        }
    }

    async fn call(&self, request: RateLimitRequest) -> Result<RateLimitResponse, Status> {
        self.rls.should_rate_limit(Request::new(request)).await.map(Response::into_inner)
    }

    async fn response(&self, descriptors: &str) -> RateLimitResponse {
        self.call(request(descriptors)).await.unwrap()
    }

    /// Returns the overall code and each status: its remaining units, `over`, or `-` if it has no limit.
    async fn ask(&self, descriptors: &str) -> String {
        let response = self.response(descriptors).await;
        let statuses = response.statuses.iter().map(|status| match status.code() {
            Code::OverLimit if status.limit_remaining == 0 => " over".to_owned(),
            Code::Ok if status.current_limit.is_some() => format!(" {}", status.limit_remaining),
            Code::Ok => " -".to_owned(),
            _ => panic!("{status:?}"),
        });
        format!("{}{}", response.overall_code().as_str_name(), statuses.collect::<String>())
    }

    /// Makes each call, and compares its answer in the form of [`ask`](Self::ask).
    async fn expect(&self, calls: &[(&str, &str)]) {
        for (at, (descriptors, expected)) in calls.iter().enumerate() {
            assert_eq!(self.ask(descriptors).await, *expected, "call {at}: {descriptors}");
        }
    }
}

/// Returns a configuration directory with one file, and the settings that point to it.
fn directory(text: &str) -> (TempDir, Settings) {
    let (root, mut settings) = (tempfile::tempdir().unwrap(), Settings::default());
    settings.runtime_root = root.path().into();
    fs::create_dir(settings.directory()).unwrap();
    fs::write(settings.directory().join("d.yaml"), text).unwrap();
    (root, settings)
}

/// Parses descriptors between spaces. Each has parts between commas: `key=value` is an entry, `+3` its own cost, `-3`
/// a negative one, and `@3` its own limit per day. `x3` alone is the request's cost.
fn request(descriptors: &str) -> RateLimitRequest {
    let mut request = RateLimitRequest { domain: "d".into(), ..Default::default() };
    for text in descriptors.split_whitespace() {
        if let Some(cost) = text.strip_prefix('x') {
            request.hits_addend = cost.parse().unwrap();
            continue;
        }
        let mut descriptor = RateLimitDescriptor::default();
        for part in text.split(',') {
            match (part.split_once('='), part.split_at(1)) {
                (Some((key, value)), _) => descriptor.entries.push(Entry { key: key.into(), value: value.into() }),
                (_, ("@", size)) => {
                    let requests_per_unit = size.parse().unwrap();
                    let unit = Unit::Day.into();
                    descriptor.limit = Some(RateLimitOverride { requests_per_unit, unit, unit_multiplier: None });
                }
                (_, (sign, cost)) => {
                    (descriptor.hits_addend, descriptor.is_negative_hits) = (Some(cost.parse().unwrap()), sign == "-");
                }
            }
        }
        request.descriptors.push(descriptor);
    }
    request
}
