//! The fuzzer's entry to the readers of logs and of assignments.

use std::error::Error;
use std::path::Path;

use quorate_client::identity::ClientIp;
use quorate_core::Assignment;

use super::log::{self, Selection};
use super::progress::Progress;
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

/// Returns the last assignment of each key in the file at `path`. `plans` are the valid names.
pub fn assignments(path: &Path, layout: &Layout, plans: &[String]) -> Result<Vec<Assignment>, Box<dyn Error>> {
    let file = crate::assignments::read(path, layout, plans, &[])?;
    Ok(file.rows.iter().map(|row| row.last_assignment().clone()).collect())
}
