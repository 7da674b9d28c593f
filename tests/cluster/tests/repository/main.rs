//! Tests over the files in the repository: stored data of earlier versions, the fuzz corpus, the docs and the imports.

mod corpus;
mod files;
mod formats;
mod imports;
mod links;
