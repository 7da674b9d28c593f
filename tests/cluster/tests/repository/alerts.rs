//! The shipped alerts and the manual cover every reason for which a caller can go unserved.

use quorate_http::unserved::{Fault, Reason};

use crate::files::read;

#[test]
fn every_reason_has_an_alert_or_is_harmless() {
    let alerts = read("deploy/prometheus/alerts.yaml");
    let manual = read("docs/operations/metrics.md");
    for &reason in Reason::ALL {
        let has_alert = alerts.contains(&format!("quorate_unserved_lasting{{fault=\"{}\"", reason.fault().name()));
        assert_eq!(has_alert, reason.fault() != Fault::None, "{reason:?}");
        assert!(manual.contains(&format!("`{}`", reason.name())), "the manual lacks {reason:?}");
    }
}
