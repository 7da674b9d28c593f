//! The output of `quorate context ls`. It never includes a token.

use serde::Serialize;

use super::or_dash;
use crate::output::{View, columns};

#[derive(Debug, Serialize)]
pub(crate) struct ContextsView {
    pub(crate) contexts: Vec<ContextView>,
}

#[derive(Debug, Serialize)]
pub(crate) struct ContextView {
    pub(crate) name: String,
    pub(crate) current: bool,
    pub(crate) endpoints: Option<String>,
    pub(crate) tls_ca: Option<String>,
    pub(crate) tls_cert: Option<String>,
    pub(crate) token_file: Option<String>,
    /// Whether the file of contexts itself holds a token.
    pub(crate) has_token: bool,
}

impl View for ContextsView {
    fn table(&self) -> String {
        if self.contexts.is_empty() {
            return "no contexts; create one with `quorate context set NAME --endpoints …`\n".to_owned();
        }
        let row = |context: &ContextView| {
            let token = context.token_file.as_ref().map(|file| format!("token in {file}"));
            let token = token.or_else(|| context.has_token.then(|| "token".to_owned()));
            [
                if context.current { "*" } else { "" }.to_owned(),
                context.name.clone(),
                or_dash(context.endpoints.clone()),
                or_dash(context.tls_ca.clone()),
                or_dash(token.or_else(|| context.tls_cert.clone())),
            ]
        };
        columns(["CURRENT", "NAME", "ENDPOINTS", "CA", "CREDENTIALS"], &[], self.contexts.iter().map(row).collect())
    }
}
