//! The Helm chart agrees with the rest of the repository. A chart can read no file outside its own directory.

use crate::files::read;

#[test]
fn copies_in_the_chart_match_their_originals() {
    for (original, name) in [
        ("deploy/prometheus/alerts.yaml", "alerts.yaml"),
        ("deploy/grafana/quorate.json", "quorate.json"),
        ("crates/gateway/src/envoy/policies.toml", "envoy-policies.toml"),
    ] {
        let copy = format!("deploy/helm/quorate/files/{name}");
        assert!(read(original) == read(&copy), "run `cp {original} {copy}`");
    }
}

/// The image's default tag is the chart's `appVersion`, and `just dist` names the chart's archive by the release.
#[test]
fn chart_has_the_version_of_the_programs() {
    let (chart, version) = (read("deploy/helm/quorate/Chart.yaml"), env!("CARGO_PKG_VERSION"));
    for expected in [format!("version: {version}"), format!("appVersion: \"{version}\"")] {
        assert!(chart.lines().any(|line| line == expected), "Chart.yaml lacks `{expected}`");
    }
    let push = format!("docker push registry.example.com/quorate:{version}\n");
    assert!(read("docs/operations/kubernetes.md").contains(&push), "the manual lacks `{push}`");
}
