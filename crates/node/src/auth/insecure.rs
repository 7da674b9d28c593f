//! Remembers who calls without TLS or without credentials while both are optional, so that an operator knows when it is
//! safe to require them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use quorate_proto::v1;
use tokio::time::Instant;

use crate::caps;
use crate::mutex::locked;

/// An address, and the way in which it calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) address: IpAddr,
    pub(super) is_plaintext: bool,
    pub(super) is_anonymous: bool,
    pub(super) is_node: bool,
}

#[derive(Debug)]
struct Activity {
    calls: u64,
    open_calls: u64,
    last_seen: Instant,
}

/// The most recently active sources of insecure calls. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct InsecureCallers(Arc<Mutex<BTreeMap<Source, Activity>>>);

/// Counts as one open call of its source until it is dropped. A client's stream can stay open for months.
#[derive(Debug)]
pub(super) struct OpenCall {
    callers: InsecureCallers,
    source: Source,
}

impl InsecureCallers {
    /// Records the start of a call. Returns `None` if the table is full of other sources with open calls.
    pub(super) fn open(&self, source: Source) -> Option<OpenCall> {
        let mut sources = locked(&self.0);
        if sources.len() >= caps::INSECURE_CALLERS && !sources.contains_key(&source) {
            let idle = sources.iter().filter(|(_, activity)| activity.open_calls == 0);
            let oldest = *idle.min_by_key(|(_, activity)| activity.last_seen)?.0;
            sources.remove(&oldest);
        }
        let activity = sources.entry(source).or_insert(Activity { calls: 0, open_calls: 0, last_seen: Instant::now() });
        activity.calls += 1;
        activity.open_calls += 1;
        Some(OpenCall { callers: self.clone(), source })
    }

    /// Returns the sources, most recently active first.
    pub(super) fn to_wire(&self) -> Vec<v1::InsecureCaller> {
        let to_wire = |(source, activity): (&Source, &Activity)| v1::InsecureCaller {
            address: source.address.to_string(),
            plaintext: source.is_plaintext,
            anonymous: source.is_anonymous,
            node: source.is_node,
            calls: activity.calls,
            open_calls: activity.open_calls,
            idle_us: if activity.open_calls > 0 { 0 } else { activity.last_seen.elapsed().as_micros() as u64 },
        };
        let mut callers: Vec<v1::InsecureCaller> = locked(&self.0).iter().map(to_wire).collect();
        callers.sort_by_key(|caller| caller.idle_us);
        callers
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        if let Some(activity) = locked(&self.callers.0).get_mut(&self.source) {
            activity.open_calls -= 1;
            activity.last_seen = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn open_stream_stays_listed_however_many_other_sources_call() {
        let source =
            |host| Source { address: [10, 0, 0, host].into(), is_plaintext: true, is_anonymous: true, is_node: false };
        let callers = InsecureCallers::default();
        let stream = callers.open(source(0));
        for host in 1..=200 {
            drop(callers.open(source(host)));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        let listed = callers.to_wire();
        let summary = |caller: &v1::InsecureCaller| (caller.address.clone(), caller.open_calls, caller.idle_us);
        assert_eq!(listed.len(), caps::INSECURE_CALLERS);
        assert_eq!(summary(&listed[0]), ("10.0.0.0".into(), 1, 0));
        assert_eq!(summary(&listed[1]), ("10.0.0.200".into(), 0, 1_000_000));
        drop(stream);
        assert_eq!(callers.to_wire()[0].open_calls, 0);
    }
}
