//! Pins the messages that programs see, and which of several faults they report.

use quorate_core::{PolicyDefs, caps};
use tonic::{Code, Status};

use super::*;
use crate::v1;

fn override_of(key: &str, lifetime_us: Option<i64>) -> v1::KeyOverride {
    v1::KeyOverride { policy: "api".to_owned(), key: key.to_owned(), lifetime_us, ..Default::default() }
}

#[test]
fn overrides_are_checked_for_count_then_rights_then_keys_then_lifetimes() {
    let forbid = |_: &str| Err(Status::permission_denied("forbidden"));
    assert_eq!(check_overrides(&[], forbid).unwrap_err().message(), "the request has 0 overrides; send 1 to 1000");
    let long = override_of(&"k".repeat(caps::KEY_BYTES + 1), None);
    assert_eq!(check_overrides(std::slice::from_ref(&long), forbid).unwrap_err().code(), Code::PermissionDenied);

    let ended = override_of("a", Some(0));
    for (overrides, problem) in [
        (vec![ended.clone(), long], "a key has at most"),
        (vec![ended.clone(), ended.clone()], "it appears twice in the request; keep one"),
        (vec![v1::KeyOverride { until_us: Some(1), ..ended.clone() }], "both an end time and a lifetime; give one"),
        (vec![ended], "give one above 0"),
    ] {
        let status = check_overrides(&overrides, |_| Ok(())).unwrap_err();
        assert!(status.code() == Code::InvalidArgument && status.message().contains(problem), "{status}");
    }
    check_overrides(&[override_of("", Some(1))], |_| Ok(())).unwrap();
}

#[test]
fn first_unknown_plan_by_name_is_reported() {
    let status = check_plans(&PolicyDefs::default(), &["pro", "free"]).unwrap_err();
    assert_eq!(status.code(), Code::NotFound);
    assert_eq!(status.message(), "no plan is named \"free\"; `quorate plan ls` lists them");
}

#[test]
fn plan_with_keys_in_any_shard_cannot_be_removed() {
    let size = |keys, scheduled_keys| v1::Plan { name: "pro".to_owned(), keys, scheduled_keys, ..Default::default() };
    let remove = |sizes| check_plan_removal(&list_plans(&PolicyDefs::default(), sizes)[0]);
    remove(vec![size(0, 0)]).unwrap();
    assert_eq!(
        remove(vec![size(1, 0), size(0, 4), size(2, 0)]).unwrap_err().message(),
        "the change would remove plan \"pro\", which still has keys (3); nothing was changed: keep the plan, or first \
         assign its keys to another (`quorate plan members pro` lists them)"
    );
    assert_eq!(
        remove(vec![size(0, 1), size(0, 4)]).unwrap_err().message(),
        "the change would remove plan \"pro\", which keys are scheduled to get (5); nothing was changed: keep the plan, \
         or first unschedule them (`quorate plan members pro` lists them)"
    );
}
