//! `quorated` without a subcommand: loads the settings, and runs a node or only checks them.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use crate::node::{self, process};
use crate::settings::{self, Given, Settings, Sources};
use crate::tls::NodeTls;
use crate::{caps, memory};
use clap::ArgMatches;
use quorate_core::text::{diagnostics, escape};

use crate::commands::args::{CHECK_CONFIG, setting_flags};
use crate::commands::owner;
use crate::commands::parent::{PARENT, die_with};
use crate::commands::report::{Failure, UNOPTIMIZED, print_notice};

/// Runs a node with the settings from the command line, the environment and the settings file.
pub(crate) fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let mut settings = read_settings(matches)?;
    // Read the files before switching users, because the key may be readable only by root.
    let tls = NodeTls::load(&settings.security, &settings.advertise).map_err(Failure::usage)?;
    if matches.get_flag(CHECK_CONFIG) {
        if let Some(warning) = tls.validity_warning() {
            print_notice(format_args!("warning: {warning}"));
        }
        report_valid(&settings);
        return Ok(());
    }
    settings.data_dir = owner::enter(&settings.data_dir)?;
    if let Some(parent) = matches.get_one::<i32>(PARENT) {
        // This must come after `owner::enter`, because changing the user clears the parent-death signal.
        die_with(*parent)?;
    }
    quorate_http::stderr::report_panics();
    // This runs once the log is set up, so the warning has the log's format.
    let warn_if_unoptimized = |parts| {
        if cfg!(debug_assertions) {
            tracing::warn!("{UNOPTIMIZED}");
        }
        parts
    };
    process::run(settings, tls, warn_if_unoptimized).map_err(|failure| match failure {
        node::Failure::Removed(why) => Failure::removed(why),
        node::Failure::Failed(why) => Failure::failed(why),
    })
}

/// Prints the result of `--check-config`. Write errors are ignored, because the exit code carries the result.
fn report_valid(settings: &Settings) {
    if let Some(problem) = memory::shortfall(settings, memory::available_bytes(), None) {
        print_notice(format_args!("warning: this node has too little memory: {problem}"));
    }
    let Settings { data_dir, listen, advertise, given, .. } = settings;
    let line =
        format!("the settings are valid: data_dir {}, listen {listen}, advertise {advertise}", data_dir.display());
    let given = given.iter().map(|Given { name, value, source, .. }| format!("{name} = {value}  # {source}"));
    for line in std::iter::once(line).chain(given) {
        let _ = writeln!(std::io::stdout().lock(), "{}", escape::line(&line));
    }
}

fn read_settings(matches: &ArgMatches) -> Result<Settings, Failure> {
    let file = match matches.get_one::<PathBuf>("config") {
        None => None,
        Some(path) => Some((path.display().to_string(), read_file(path)?)),
    };
    let env = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok().filter(|name| name.starts_with("QUORATE_"))?;
        Some((name, value.to_string_lossy().into_owned()))
    });
    settings::load(&Sources { file, env: env.collect(), flags: setting_flags(matches) }).map_err(Failure::usage)
}

/// Reads a settings file.
pub(crate) fn read_file(path: &Path) -> Result<String, Failure> {
    let name = path.display();
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(caps::SETTINGS_BYTES + 1).read_to_end(&mut bytes));
    read.map_err(|error| Failure::usage(format!("{name}: cannot read the settings file: {error}")))?;
    if bytes.len() as u64 > caps::SETTINGS_BYTES {
        return Err(Failure::usage(format!(
            "{name}: the settings file is larger than the limit of {} bytes",
            caps::SETTINGS_BYTES
        )));
    }
    let text = diagnostics::text(&bytes).map_err(|not| Failure::usage(format!("{name}:{}: {not}", not.line)))?;
    Ok(text.to_owned())
}
