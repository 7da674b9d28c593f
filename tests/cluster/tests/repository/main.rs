//! Tests over the files in the repository: stored data of earlier versions, the fuzz corpus, the docs, the imports,
//! the planted faults and the packages.

mod alerts;
mod chart;
mod corpus;
mod files;
mod formats;
mod imports;
mod links;
mod manual;
mod packages;
mod planted;
#[cfg(target_os = "linux")]
mod release_check;
mod shard_logs;
mod shipped_files;
