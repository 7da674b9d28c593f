//! [`Index`]: the paths that a listener serves.
//!
//! Invariant: a server answers 404 for a path that its index lacks, whatever its router has. That answer prints the index,
//! from which `tests/exposure` learns the routes. So no route can be reached before that test has classified it.

use std::fmt;

use axum::response::{IntoResponse as _, Response};
use http::StatusCode;

/// Paths with their descriptions. A path that ends in `*` is a prefix.
#[derive(Clone, Debug, Default)]
pub struct Index(Vec<(String, &'static str)>);

impl Index {
    /// Adds `paths`, each with its description.
    pub fn with(mut self, paths: &[(&str, &'static str)]) -> Index {
        self.0.extend(paths.iter().map(|&(path, about)| (path.to_owned(), about)));
        self
    }

    pub(super) fn lists(&self, path: &str) -> bool {
        self.0.iter().any(|(listed, _)| match listed.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix),
            None => path == listed,
        })
    }

    pub(super) fn not_found(&self) -> Response {
        (StatusCode::NOT_FOUND, format!("unknown route; this port serves:\n{self}")).into_response()
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(path, about)| writeln!(f, "{path}: {about}"))
    }
}
