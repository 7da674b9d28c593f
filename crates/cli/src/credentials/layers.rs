//! Merges the flags with the environment and the selected context.

use std::ffi::OsString;
use std::path::PathBuf;

use super::contexts::Contexts;
use super::{Credentials, Secret, Settings};
use crate::endpoints::Endpoints;
use crate::exit::Failure;
use crate::output::note;

/// The variables that concern credentials and contexts. An empty variable counts as unset.
pub(crate) struct Environment {
    settings: Settings,
    pub(crate) context: Option<String>,
    /// The file of contexts, unless there is no home directory.
    pub(crate) file: Option<PathBuf>,
}

impl Environment {
    /// Reads the environment of this process.
    pub(crate) fn read() -> Environment {
        Environment::from_variables(|name| std::env::var_os(name))
    }

    fn from_variables(variable: impl Fn(&str) -> Option<OsString>) -> Environment {
        let path = |name| variable(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let text = |name| path(name).map(|value| value.to_string_lossy().into_owned());
        let is_true = |value: String| ["1", "true", "yes", "on"].contains(&value.to_lowercase().as_str());
        let settings = Settings {
            endpoints: None,
            tls_ca: path("QUORATE_TLS_CA"),
            tls_cert: path("QUORATE_TLS_CERT"),
            tls_key: path("QUORATE_TLS_KEY"),
            token: text("QUORATE_TOKEN").map(Secret),
            token_file: path("QUORATE_TOKEN_FILE"),
            allow_plaintext_token: text("QUORATE_TOKEN_ALLOW_PLAINTEXT").is_some_and(is_true),
        };
        let directory = path("XDG_CONFIG_HOME").or_else(|| Some(path("HOME")?.join(".config")));
        let file = path("QUORATE_CLI_CONFIG").or_else(|| Some(directory?.join("quorate/config.toml")));
        Environment { settings, context: text("QUORATE_CONTEXT"), file }
    }
}

impl Credentials {
    /// Completes the flags and `endpoints` from the environment and the context. A problem with the context fails the
    /// first attempt to connect.
    pub(crate) fn resolve(&mut self, environment: Environment, endpoints: &mut Option<Endpoints>) {
        if let Err(failure) = self.merge(environment, endpoints) {
            self.loaded.get_or_init(|| Err(failure));
        }
        self.is_https = endpoints.as_ref().is_some_and(Endpoints::is_https);
    }

    fn merge(&mut self, environment: Environment, endpoints: &mut Option<Endpoints>) -> Result<(), Failure> {
        let contexts = environment.file.as_deref().map(Contexts::load).transpose()?.unwrap_or_default();
        let name = self.context.as_ref().or(environment.context.as_ref()).or(contexts.current.as_ref());
        let mut context = name.map(|name| contexts.get(name).cloned()).transpose()?.unwrap_or_default();
        if let Some(directory) = environment.file.as_ref().and_then(|file| file.parent()) {
            context.paths_mut().for_each(|path| *path = directory.join(&path));
        }
        let named = context.endpoints.as_deref().map(str::parse::<Endpoints>).transpose();
        let named = named.map_err(|why| Failure::usage(format!("the context's endpoints are invalid: {why}")))?;
        if let (Some(name), Some(named), Some(given)) = (&self.context, &named, &*endpoints)
            && named != given
        {
            note(&format!("quorate: warning: --endpoints or QUORATE_ENDPOINTS replaces the nodes of context {name}"));
        }
        *endpoints = endpoints.take().or(named);
        self.settings = std::mem::take(&mut self.settings).over(environment.settings.over(context));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXTS: &str = "\u{feff}current = 'a'\r\n[contexts.a]\nendpoints = 'https://a:1'\ntls_ca = 'a.crt'\n\
                            token = 'of-a'\n[contexts.b]\nendpoints = 'b:1'\n";

    /// Returns the merged credentials and nodes, with the paths of contexts reduced to their file names.
    fn resolved(mut credentials: Credentials, variables: &[(&str, &str)]) -> (Credentials, String) {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join(".config/quorate");
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("config.toml"), CONTEXTS).unwrap();
        let variable = |name: &str| match variables.iter().find(|(other, _)| *other == name) {
            Some((_, value)) => Some(value.into()),
            None => (name == "HOME").then(|| home.path().into()),
        };
        let mut endpoints = None;
        credentials.resolve(Environment::from_variables(variable), &mut endpoints);
        for path in credentials.settings.paths_mut().filter(|path| path.is_absolute()) {
            *path = path.strip_prefix(&directory).unwrap().into();
        }
        (credentials, endpoints.map(|endpoints| endpoints.addresses().join(",")).unwrap_or_default())
    }

    fn flags(settings: Settings) -> Credentials {
        Credentials { settings, ..Credentials::default() }
    }

    #[test]
    fn flags_precede_variables_which_precede_the_context() {
        let (from_context, nodes) = resolved(Credentials::default(), &[("QUORATE_TLS_CA", "")]);
        assert_eq!((nodes.as_str(), from_context.is_https), ("a:1", true));
        assert_eq!(from_context.settings.tls_ca, Some("a.crt".into()));
        assert!(!format!("{from_context:?}").contains("of-a"));

        let variables = [("QUORATE_TLS_CA", "variable.crt"), ("QUORATE_TOKEN", "of-variable")];
        let merged = resolved(Credentials::default(), &variables).0.settings;
        assert_eq!((merged.tls_ca, merged.token), (Some("variable.crt".into()), Some(Secret("of-variable".into()))));

        let given =
            Settings { tls_ca: Some("flag.crt".into()), token_file: Some("flag".into()), ..Settings::default() };
        let merged = resolved(flags(given), &variables).0.settings;
        assert_eq!(
            (merged.tls_ca, merged.token, merged.token_file),
            (Some("flag.crt".into()), None, Some("flag".into()))
        );
    }

    #[test]
    fn certificate_hides_a_token_of_lower_precedence() {
        assert_eq!(resolved(Credentials::default(), &[("QUORATE_TLS_CERT", "me.crt")]).0.settings.token, None);
    }

    #[test]
    fn context_is_chosen_by_flag_then_variable_and_must_exist() {
        assert_eq!(resolved(Credentials::default(), &[("QUORATE_CONTEXT", "b")]).1, "b:1");
        let by_flag = Credentials { context: Some("a".into()), ..Credentials::default() };
        assert_eq!(resolved(by_flag, &[("QUORATE_CONTEXT", "b")]).1, "a:1");
        let failure = resolved(Credentials::default(), &[("QUORATE_CONTEXT", "c")]).0.loaded().unwrap_err();
        assert!(failure.message.starts_with("there is no context \"c\""), "{}", failure.message);
    }
}
