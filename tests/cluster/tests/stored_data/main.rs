//! Tests over data that is checked in: the fixtures of earlier versions, and the fuzz corpus.

mod corpus;
mod formats;
