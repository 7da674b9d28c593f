//! The fuzzer's entry to the readers of logs, traces and assignments.

use std::error::Error;
use std::path::Path;

use clap::{Args as _, Command, FromArgMatches as _};
use quorate_client::identity::ClientIp;
use quorate_core::{Assignment, PolicyDef, Stamp};

use super::log::{self, Selection};
use super::progress::Progress;
use super::trace::{Event, EventKind};
use crate::assignments::Layout;

/// The time, the key and the cost of a request.
pub type Request = (u64, String, u64);

/// Returns the requests in the log at `path`. `key` and `cost` name its fields.
pub fn requests(
    path: &Path,
    key: &str,
    cost: Option<&str>,
    proxies: Option<ClientIp>,
) -> Result<Vec<Request>, Box<dyn Error>> {
    let selection = Selection { key: vec![key.into()], cost: cost.map(Into::into), proxies, ..Selection::default() };
    let logs = log::read(&[path.into()], &selection, &mut Progress::new(false))?;
    let (mut reader, mut requests) = (logs.requests.reader()?, Vec::new());
    while let Some(record) = reader.next_record()? {
        requests.push((record.order, record.key.to_owned(), record.value));
    }
    Ok(requests)
}

/// Returns the last assignment of each key in the file at `path`. `flags` are those of `plan import`, and `plans` are
/// the valid names.
pub fn assignments(path: &Path, flags: &str, plans: &[String]) -> Result<Vec<Assignment>, Box<dyn Error>> {
    let command = Layout::augment_args(Command::new("import").no_binary_name(true));
    let layout = Layout::from_arg_matches(&command.try_get_matches_from(flags.split_whitespace())?)?;
    let file = crate::assignments::read(path, &layout, plans, &[])?;
    Ok(file.rows.iter().map(|row| row.last_assignment().clone()).collect())
}

/// The parts of a trace's event whose bounds the parser enforces.
#[derive(Debug)]
pub struct TraceEvent {
    /// The time of the event.
    pub at: Stamp,
    /// The keys, if the event is a check.
    pub keys: Option<Vec<String>>,
    /// The policy, if the event applies one.
    pub policy: Option<PolicyDef>,
}

/// Parses one line of a trace.
pub fn trace_event(line: &str) -> Result<TraceEvent, String> {
    let Event { at, kind } = Event::parse(line)?;
    let (keys, policy) = match kind {
        EventKind::Check(check) => (Some(check.limits.into_iter().map(|limit| limit.key).collect()), None),
        EventKind::Apply(policy) => (None, Some(*policy)),
        _ => (None, None),
    };
    Ok(TraceEvent { at, keys, policy })
}
