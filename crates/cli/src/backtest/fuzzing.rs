//! The fuzzer's entry to the readers of logs.

use std::error::Error;
use std::path::Path;

use quorate_client::identity::ClientIp;

use super::log::{self, Selection};
use super::progress::Progress;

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
