//! Tests of reading, validating and matching.

use std::fs;

use super::*;
use crate::envoy::caps;
use crate::envoy::proto::Entry;

fn load_with(settings: &Settings, texts: &[&str]) -> Result<(Config, Summary), ConfigError> {
    let source = |(at, text): (usize, &&str)| Source {
        path: format!("{at}.yaml").into(),
        bytes: text.as_bytes().into(),
        is_resource: false,
    };
    load(&texts.iter().enumerate().map(source).collect::<Vec<_>>(), settings, &Stats::default())
}

fn loaded(text: &str) -> (Config, Summary) {
    load_with(&Settings::default(), &[text]).unwrap_or_else(|error| panic!("{error}"))
}

fn mistakes(texts: &[&str]) -> String {
    load_with(&Settings::default(), texts).unwrap_err().to_string()
}

/// Returns the limit of the rule in the domain `d` for a descriptor such as `a=1,b=2`.
fn size(config: &Config, descriptor: &str) -> Option<u32> {
    let pairs = descriptor.split(',').filter_map(|entry| entry.split_once('='));
    let entries: Vec<Entry> = pairs.map(|(key, value)| Entry { key: key.into(), value: value.into() }).collect();
    config.domain("d")?.find(&entries, |_| false).rule?.limit.as_ref()?.size()
}

#[test]
fn exact_value_precedes_wildcards_and_the_bare_key() {
    let (config, _) = loaded(
        "domain: d
descriptors:
  - key: k
    rate_limit: {unit: day, requests_per_unit: 1}
    descriptors: [{key: j, rate_limit: {unit: day, requests_per_unit: 5}}]
  - {key: k, value: 'a*', rate_limit: {unit: day, requests_per_unit: 2}}
  - {key: k, value: '*b', rate_limit: {unit: day, requests_per_unit: 3}}
  - {key: k, value: ab, rate_limit: {unit: day, requests_per_unit: 4}}
  - {key: k, value: exempt}
  - {key: any, value: '*', rate_limit: {unit: day, requests_per_unit: 6}}
  - {key: 'x-*', rate_limit: {unit: day, requests_per_unit: 7}}",
    );
    for (descriptor, expected) in [
        ("k=ab", Some(4)),
        ("k=a-b", Some(2)),
        ("k=-b", Some(3)),
        ("k=AB", Some(1)),
        ("k=", Some(1)),
        ("k=exempt", None),
        ("k=z,j=z", Some(5)),
        ("k=ab,j=z", None),
        ("k=z,j=z,i=z", None),
        ("any=", Some(6)),
        ("any_other=z", None),
        ("x-team=z", Some(7)),
        ("", None),
    ] {
        assert_eq!(size(&config, descriptor), expected, "{descriptor}");
    }
}

#[test]
fn lenient_yaml_is_accepted_with_warnings() {
    let text = "\u{feff}domain: d
descriptors:
  - {key: a, value: 007, rate_limit: &few {unit: Hour, requests_per_unit: 1_0}}
  - {key: b, value: on, rate_limit: {<<: *few, requests_per_unit: 0x10}, descriptors: }
  - {key: c, value: ~, rate_limit: {requests_per_unit: 3, <<: [*few, {requests_per_unit: 4}]}}
  - {key: e, value: !!str 1.5, rate_limit: {unit: day, shadow_mode: true}}
---
domain: ignored"
        .replace('\n', "\r\n");
    let (config, summary) = loaded(&text);
    let sizes = ["a=007", "a=7", "b=on", "c=any", "e=1.5"].map(|descriptor| size(&config, descriptor));
    assert_eq!(sizes, [Some(10), None, Some(16), Some(10), Some(0)]);
    assert_eq!(summary.to_string(), "1 domain with 4 rules in 1 file");
    assert_eq!(
        summary.warnings.iter().map(Problem::to_string).collect::<Vec<_>>(),
        [
            "0.yaml:5: requests_per_unit has no effect, because line 5 sets it too",
            "0.yaml:6: requests_per_unit is missing, so the rule denies every request",
            "0.yaml:6: shadow_mode has no effect in rate_limit; it belongs in a descriptor",
            "0.yaml:8: only the first YAML document of a file is read; move this one to its own file",
        ]
    );
}

#[test]
fn address_that_envoy_never_sends_is_refused() {
    let file = |key: &str, value: &str| format!("domain: d\ndescriptors:\n- key: {key}\n  value: '{value}'");
    for (key, value, advice) in [
        (
            "remote_address",
            "192.0.2.64/26",
            "is a network; write a wildcard such as 10.*, or use masked_remote_address",
        ),
        ("remote_address", "2001:DB8:0::1", "is sent as 2001:db8::1"),
        ("remote_address", "192.0.2.1 ", "is sent as 192.0.2.1"),
        ("masked_remote_address", "192.0.2.1", "lacks the length of the mask, such as /32"),
        ("masked_remote_address", "192.0.2.65/26", "is sent as 192.0.2.64/26"),
    ] {
        let expected = format!("0.yaml:4: the descriptor never matches Envoy's {key}: {value:?} {advice}");
        assert_eq!(mistakes(&[&file(key, value)]), expected);
    }
    for (key, value) in [("remote_address", "10.*"), ("masked_remote_address", "::/64"), ("net", "10.0.0.0/8")] {
        assert!(loaded(&file(key, value)).1.warnings.is_empty(), "{value}");
    }
}

#[test]
fn every_mistake_is_reported_with_its_file_and_line() {
    let first = "domain: d
descriptors:
  - key: a
    ratelimit: {}
  - key: a
  - value: 1.5
  - key: b
    share_threshold: true
    shadow_mode: 'true'
    metadata: [1]
    rate_limit:
      unit: hours
      requests_per_unit: -1
      name: me
      replaces: [{name: me}, {name: ''}, me]
  - {key: c, rate_limit: {unlimited: true, unit: day}}
  - {key: e, rate_limit: {policy: p, unit: day}}
  - {key: f, rate_limit: {policy: \"a\\eb\"}}
  - {key: g, policy: p, rate_limit: {}}
  - {key: h, descriptors: {key: i}}";
    let expected = r#"0.yaml:4: unknown word "ratelimit"; did you mean rate_limit?
0.yaml:5: the descriptor with key "a" and no value is also at 0.yaml:3
0.yaml:6: key is missing or empty
0.yaml:6: value reads as a floating-point number; write "1.5"
0.yaml:8: share_threshold needs a value with a wildcard (*)
0.yaml:9: shadow_mode must be true or false, without quotes
0.yaml:10: metadata must be a mapping
0.yaml:12: unknown unit "hours"; use second, minute, hour, day, week, month or year
0.yaml:13: requests_per_unit must be a whole number from 0 to 4294967295, without quotes
0.yaml:15: a rule cannot replace itself
0.yaml:15: an entry of replaces must be a mapping, with words such as name
0.yaml:15: name is missing or empty
0.yaml:16: an unlimited rule takes no unit
0.yaml:17: a rule with a policy takes neither unit nor unlimited
0.yaml:18: "a\u{1b}b" is no policy name; use letters, digits and - _ . /
0.yaml:19: policy belongs in rate_limit
0.yaml:19: rate_limit needs a unit (second, minute, hour, day, week, month or year), a policy, or unlimited: true
0.yaml:20: descriptors must be a list; start each item with a dash
1.yaml:2: the domain "d" is also at 0.yaml:1; to merge them, set MERGE_DOMAIN_CONFIG=true
2.yaml:1: the file is empty; it needs a domain
3.yaml:1: domain is missing or empty"#;
    assert_eq!(mistakes(&[first, "# again\ndomain: d", "# nothing", "descriptors: []"]), expected);
    assert!(mistakes(&["domain: d\ndescriptors: a: b"]).starts_with("0.yaml:2: this is not valid YAML: "));
}

#[test]
fn merged_files_share_a_domain_but_not_a_descriptor() {
    let mut settings = Settings::default();
    settings.merge_domain_config = true;
    let file =
        |key| format!("domain: d\ndescriptors: [{{key: {key}, rate_limit: {{unit: day, requests_per_unit: 1}}}}]");
    let (config, _) = load_with(&settings, &[&file("a"), &file("b")]).unwrap();
    assert_eq!((size(&config, "a=1"), size(&config, "b=1")), (Some(1), Some(1)));
    let error = load_with(&settings, &[&file("a"), &file("a")]).unwrap_err().to_string();
    assert_eq!(error, "1.yaml:2: the descriptor with key \"a\" and no value is also at 0.yaml:2");
}

#[test]
fn aliases_and_nesting_are_bounded() {
    let mut laughs = "a0: &a0 [x, x]\n".to_owned();
    let mut chain = "a0: &a0 []\n".to_owned();
    for level in 1..200 {
        laughs += &format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
        chain += &format!("a{level}: &a{level} [*a{}]\n", level - 1);
    }
    assert!(mistakes(&[&laughs]).contains("with aliases expanded it takes more than 128 MiB"));
    assert_eq!(mistakes(&[&chain]), "0.yaml:128: the YAML nests more than 128 deep");
    assert_eq!(mistakes(&[&"- ".repeat(100_000)]), "0.yaml:1: the YAML nests more than 128 deep");
    assert_eq!(mistakes(&["descriptors: &a [*a]"]), "0.yaml:1: the alias is inside its own anchor");
    let many = format!("domain: d\ndescriptors:\n{}", "- {}\n".repeat(caps::REPORTED_PROBLEMS + 5));
    assert!(mistakes(&[&many]).ends_with("\nand 5 more"));
}

#[test]
fn file_that_would_take_too_much_memory_is_refused() {
    let queued = format!("[{}a]", "a,".repeat(200_000));
    let mut copied = "domain: d\ndescriptors:\n- key: k\n  metadata:\n    a0: &a0 {}\n".to_owned();
    for level in 1..17 {
        copied += &format!("    a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
    }
    for (text, line) in [(queued, 1), (copied, 3)] {
        let found = mistakes(&[&text, "not read"]);
        let expected = format!("0.yaml:{line}: the configuration would take more than 76 MB of memory");
        assert!(found.starts_with(&expected) && found.lines().count() == 1, "{found}");
    }
}

#[test]
fn document_in_braces_is_not_read_ahead() {
    let text = format!("# JSON\n\n{{\n\"domain\": [\n{}\"a\"]\n}}", "\"a\",\n".repeat(1_000));
    // This is enough for the tree, but not for its tokens too.
    let budget = budget::Budget::for_files(0);
    budget.take(caps::CONFIG_MEMORY_BYTES - 1_500 * budget::NODE_BYTES).unwrap();
    assert_eq!(yaml::parse(&text, &mut 0, &budget).unwrap().root.unwrap().line, 3);
}

#[test]
fn directories_are_read_recursively_within_limits() {
    let root = tempfile::tempdir().unwrap();
    for (path, domain) in [("a.yaml", "a"), ("deep/b.txt", "b"), (".hidden", "c"), ("..2026/a.yaml", "a")] {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("domain: {domain}")).unwrap();
    }
    let (mut settings, paths) = (Settings::default(), [root.path().to_owned()]);
    assert_eq!(validate(&settings, &paths).unwrap().domains, 3);
    settings.runtime_ignoredotfiles = true;
    assert_eq!(validate(&settings, &paths).unwrap().domains, 2);

    let refusal = |path: PathBuf| validate(&settings, &[path]).unwrap_err().to_string();
    assert!(refusal(root.path().join("absent")).contains("absent: cannot be read"));
    fs::create_dir(root.path().join("empty")).unwrap();
    assert!(refusal(root.path().join("empty")).ends_with("empty: the directory has no configuration files"));
    fs::write(root.path().join("latin"), b"domain: a\n# \xe9").unwrap();
    assert!(refusal(root.path().join("latin")).contains("latin:2: byte 3 of the line is 0xe9"));
    fs::File::create(root.path().join("big")).unwrap().set_len(caps::CONFIG_BYTES as u64).unwrap();
    assert!(refusal(root.path().into()).ends_with("big: with this file the configuration is larger than 16 MiB"));
    #[cfg(unix)]
    {
        std::os::unix::fs::symlink(".", root.path().join("deep/cycle")).unwrap();
        assert!(refusal(root.path().join("deep")).ends_with("is a link a cycle?"));
    }
}

#[test]
fn key_from_needs_a_policy_and_a_value_of_its_own_descriptor() {
    for (fields, expected) in [
        ("rate_limit: {unlimited: true, key_from: k}", "needs a policy"),
        (
            "rate_limit: {policy: p, requests_per_unit: 1, key_from: k}",
            "needs a policy, and takes no requests_per_unit",
        ),
        ("rate_limit: {policy: p, key_from: sibling}", "must be the key of this descriptor or of one above it"),
        ("value: 'a*', share_threshold: true, rate_limit: {policy: p, key_from: k}", "cannot name a descriptor with"),
        ("key_from: k, rate_limit: {policy: p}", "belongs in rate_limit"),
    ] {
        let found = mistakes(&[&format!("domain: d\ndescriptors: [{{key: sibling}}, {{key: k, {fields}}}]")]);
        assert!(found.contains(&format!("0.yaml:2: key_from {expected}")), "{found}");
    }
}

#[test]
fn past_use_takes_no_reservation() {
    let rule = "{key: k, rate_limit: {past_use: true, policy: p, reserve: {cost: 1}}}";
    let found = mistakes(&[&format!("domain: d\ndescriptors: [{rule}]")]);
    assert!(found.starts_with("0.yaml:2: past_use: true takes no reserve"), "{found}");
}

#[test]
fn rule_that_names_a_policy_must_declare_its_costs() {
    let file = |more: &str| format!("domain: d\ndescriptors: [{{key: k, rate_limit: {{policy: p{more}}}}}]");
    assert!(mistakes(&[&file("")]).starts_with("0.yaml:2: a rule that names a policy must say what its costs mean"));
    for more in [", past_use: true", ", past_use: false", ", reserve: {cost: 1}"] {
        loaded(&file(more));
    }
    let mut settings = Settings::default();
    settings.past_use = Some(false);
    load_with(&settings, &[&file("")]).unwrap();
}

#[test]
fn secret_in_the_key_of_a_named_policy_must_be_hashed_or_not_by_choice() {
    for (secret, below, must_choose) in [
        ("key: api_key, value: abc", "", true),
        ("key: api_key", ", key_from: api_key", true),
        ("key: 'x-*'", "", true),
        ("key: api_key", ", key_from: k", false),
        ("key: api_key, hash_value: true", "", false),
        ("key: api_key, hash_value: false", "", false),
        ("key: api_key, value: 'a*', share_threshold: true", "", false),
    ] {
        let rule = format!("{{key: k, rate_limit: {{policy: p, past_use: false{below}}}}}");
        let text = format!("domain: d\ndescriptors:\n- {{{secret}, descriptors: [{rule}]}}");
        let error = load_with(&Settings::default(), &[&text]).err().map(|error| error.to_string());
        let is_asked =
            error.as_ref().map(|error| error.starts_with("0.yaml:3: the values of") && !error.contains("abc"));
        assert_eq!(is_asked, must_choose.then_some(true), "{secret}{below}: {error:?}");
    }
}
