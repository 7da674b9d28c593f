//! Tests over the files in the repository: stored data of earlier versions, the fuzz corpus, the docs, the imports
//! and the packages.

mod chart;
mod corpus;
mod files;
mod formats;
mod imports;
mod links;
mod packages;
mod shard_logs;
mod shipped_files;
