//! Tests of the trace format.

use super::*;

#[test]
fn exported_booleans_are_accepted() {
    let event = |peek: &str| Event::parse(&format!(r#"{{"at_us": 1, "policy": "p", "key": "k", "peek": {peek}}}"#));
    for (text, expected) in [("\"TRUE\"", true), ("1", true), ("1.0", true), ("\"False\"", false), ("0", false)] {
        assert!(matches!(event(text).unwrap().kind, EventKind::Check(check) if check.peek == expected), "{text}");
    }
}

#[test]
fn invalid_event_error_says_what_is_expected() {
    for (line, expected) in [
        ("", "invalid JSON"),
        ("[]", "the line is an array; expected a JSON object"),
        ("{}", "the event has no at_us"),
        (r#"{"at_us": -1}"#, "at_us is -1; expected an integer from 0 to 4611686018427387904"),
        (r#"{"at_us": 1.5}"#, "at_us is 1.5; expected"),
        (r#"{"at_us": 99999999999999999999}"#, "at_us is "),
        (r#"{"at_us": 1}"#, "the check has no policy; an event needs"),
        (r#"{"at_us": 1, "policy": "p"}"#, "the check has no key"),
        (r#"{"at_us": 1, "policy": "p", "key": 7.5}"#, "key is 7.5; expected a string or an integer"),
        (r#"{"at_us": 1, "policy": "p", "key": null}"#, "the check has no key"),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "cost": 2.5}"#, "costs are whole units: count in cents"),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "cost": "0.5"}"#, "costs are whole units: count in cents"),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "cost": 1e300}"#, "expected an integer from 0 to"),
        (r#"{"at_us": 1772452800.25}"#, "the time in microseconds since 1970"),
        (
            r#"{"at_us": "2026-03-02T12:00:00Z"}"#,
            "00Z\"; dates are not supported; give the time in microseconds since 1970",
        ),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "cost": "1.000"}"#, "cost is \"1.000\"; its point could mark"),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "cost": ""}"#, "cost is \"\"; it is empty"),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "cost": "5e12"}"#, "cost is \"5e12\"; expected an integer"),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "peek": "maybe"}"#, "peek is \"maybe\"; expected true"),
        (r#"[{"at_us": 1}]"#, "convert an array with `jq -c '.[]'`"),
        ("[", "convert an array with `jq -c '.[]'`"),
        ("{}\r{}", "not with CR alone"),
        ("# exported today", "no comments or headers"),
        (r#"{"at_us": NaN}"#, "NaN and Infinity are not JSON numbers"),
        ("{", "convert it with `jq -c .`"),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "costs": 7}"#, "unknown field \"costs\""),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "cost": -1}"#, "cost is -1; expected an integer from 0 to"),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "peek": 2}"#, "peek is 2; expected true or false"),
        (r#"{"at_us": 1, "limits": []}"#, "limits has 0 entries; expected 1 to 16"),
        (r#"{"at_us": 1, "limits": [1]}"#, "a limit is a number"),
        (r#"{"at_us": 1, "limits": [{"policy": "p", "key": "k", "peek": true}]}"#, "unknown field \"peek\""),
        (r#"{"at_us": 1, "refund": "x"}"#, "refund is \"x\"; write it in digits"),
        (r#"{"at_us": 1, "at_us": 2, "policy": "p", "key": "k"}"#, "duplicate field \"at_us\""),
        (r#"{"at_us": 1, "limits": [{"policy": "p", "key": "k", "key": "k"}]}"#, "duplicate field \"key\""),
        (
            r#"{"at_us": 1, "policy": "p", "key": "k", "cost": 4000000000001}"#,
            "cost is 4000000000001; expected an integer from 0 to 4000000000000",
        ),
        (r#"{"at_us": 1, "apply": {"name": "p"}}"#, "apply: the policy has no algorithm"),
        (r#"{"at_us": 1, "forfeit": false}"#, "forfeit must be true; remove the line"),
        (r#"{"at_us": 1, "forfeit": true, "key": "k"}"#, "unknown field \"key\""),
        (r#"{"at_us": 1, "renew": -1}"#, "renew is -1; expected an integer"),
        (r#"{"at_us": 1, "override": 5}"#, "override is a number; expected an object with policy and key"),
        (r#"{"at_us": 1, "override": {"policy": "p"}}"#, "the override has no key"),
        (r#"{"at_us": 1, "override": {"policy": "p", "key": 7, "limt": 5}}"#, "unknown field \"limt\""),
        (r#"{"at_us": 1, "override": {"policy": "p", "key": 7, "until_us": 5}}"#, "has an end but sets nothing"),
        (r#"{"at_us": 1, "adjust": {"policy": "p", "key": "k"}}"#, "the adjustment has no units"),
        (r#"{"at_us": 1, "adjust": {"policy": "p", "key": "k", "units": -0.5}}"#, "units is -0.5; expected"),
        (r#"{"at_us": 1, "policy": "p", "key": "k", "limit": -1}"#, "limit is -1; expected an integer"),
        (r#"{"at_us": 1, "apply": []}"#, "apply is an array"),
    ] {
        let error = Event::parse(line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
    let deep = "[".repeat(100_000);
    assert!(Event::parse(&deep).unwrap_err().contains("invalid JSON"));
    let long = format!(r#"{{"at_us": 1, "policy": "p", "key": "{}"}}"#, "k".repeat(1025));
    assert!(Event::parse(&long).unwrap_err().contains("the key has 1025 bytes"));
}
