//! `quorate context`: named sets of endpoints and credentials.

use std::path::Path;

use clap::Subcommand;
use quorate_client::Token;

use crate::argument_error::ArgumentError;
use crate::caps;
use crate::credentials::contexts::Contexts;
use crate::credentials::{Environment, Settings};
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{Format, note, show};
use crate::views::context::{ContextView, ContextsView};

/// The subcommands of `quorate context`.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Create or change a context from --endpoints and the credential flags
    Set {
        /// Name of the context
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Make a context the current one
    Use {
        /// Name of the context
        name: String,
    },
    /// List the contexts
    #[command(alias = "list")]
    Ls,
    /// Remove a context
    #[command(alias = "remove")]
    Rm {
        /// Name of the context
        name: String,
    },
}

fn parse_name(text: &str) -> Result<String, ArgumentError> {
    let is_allowed = |c: char| c.is_alphanumeric() || "-_.@:/".contains(c);
    if (1..=caps::CONTEXT_NAME_BYTES).contains(&text.len()) && text.chars().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(ArgumentError::Rule(format!("use 1 to {} letters, digits and `-_.@:/`", caps::CONTEXT_NAME_BYTES).into()))
}

/// Runs `quorate context`. `global` must hold only the flags, so that no variable is saved by accident.
///
/// # Errors
/// Fails if the context does not exist, or the file cannot be read or written.
pub(crate) fn run(global: &Global, command: ContextCommand) -> Outcome {
    let Environment { context: selected, file, .. } = Environment::read();
    let file = file.ok_or_else(|| Failure::usage("there is no home directory; set QUORATE_CLI_CONFIG to a file"))?;
    let existing = |contexts: &Contexts, name: &str| {
        contexts.get(name).map(drop).map_err(|failure| Failure { code: Code::NotFound, ..failure })
    };
    let is_listing = matches!(command, ContextCommand::Ls);
    match command {
        ContextCommand::Set { name } => set(global, &file, &name)?,
        ContextCommand::Use { name } => {
            Contexts::update(&file, |contexts| {
                existing(contexts, &name).map(|()| contexts.current = Some(name.clone()))
            })?;
            note(&format!("the current context is {name}"));
            if let Some(other) = selected.as_ref().filter(|other| **other != name) {
                note(&format!("quorate: warning: QUORATE_CONTEXT selects {other} in this shell"));
            }
        }
        ContextCommand::Rm { name } => {
            Contexts::update(&file, |contexts| {
                existing(contexts, &name)?;
                contexts.contexts.remove(&name);
                contexts.current.take_if(|current| *current == name);
                Ok(())
            })?;
            note(&format!("removed context {name}"));
        }
        ContextCommand::Ls => {}
    }
    if is_listing || global.output == Format::Json {
        let Contexts { current, contexts } = Contexts::load(&file)?;
        let current = global.credentials.context.clone().or(selected).or(current);
        let contexts = contexts.into_iter().map(|(name, settings)| view(name, settings, current.as_deref())).collect();
        show(global.output, &ContextsView { contexts })?;
    }
    Ok(Code::Ok)
}

fn set(global: &Global, file: &Path, name: &str) -> Result<(), Failure> {
    let endpoints = global.endpoints.as_ref().filter(|_| global.endpoints_from_flag);
    let endpoints = endpoints.map(|endpoints| endpoints.0.join(","));
    let mut given = Settings { endpoints, ..global.credentials.settings.clone() };
    if given == Settings::default() {
        return Err(Failure::usage("there is nothing to set; pass --endpoints, --tls-ca or another credential flag"));
    }
    // A token in place of its file must not be saved as a path, which this command and `context ls` print.
    if let Some(path) = given.token_file.as_ref().filter(|path| path.to_string_lossy().contains("qrt_")) {
        Token::from_file(path).map_err(Failure::usage)?;
    }
    for path in given.paths_mut() {
        *path = std::path::absolute(&path).map_err(|why| Failure::usage(format!("{}: {why}", path.display())))?;
        if !path.exists() {
            note(&format!("quorate: warning: {} does not exist", path.display()));
        }
    }
    let mut is_current = false;
    Contexts::update(file, |contexts| {
        let settings = given.over(contexts.contexts.remove(name).unwrap_or_default());
        settings.validate()?;
        contexts.contexts.insert(name.to_owned(), settings);
        is_current = contexts.current.as_deref() == Some(name);
        Ok(())
    })?;
    let next = if is_current { String::new() } else { format!("; select it with `quorate context use {name}`") };
    note(&format!("saved context {name}{next}"));
    Ok(())
}

fn view(name: String, settings: Settings, current: Option<&str>) -> ContextView {
    let shown = |path: Option<std::path::PathBuf>| path.map(|path| path.display().to_string());
    ContextView {
        current: current == Some(&name),
        name,
        endpoints: settings.endpoints,
        tls_ca: shown(settings.tls_ca),
        tls_cert: shown(settings.tls_cert),
        token_file: shown(settings.token_file),
        has_token: settings.token.is_some(),
    }
}
