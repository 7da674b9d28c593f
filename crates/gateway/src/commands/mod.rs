//! The command line of `quorate-gateway`.

mod healthcheck;
mod validate;

use std::io::{Write as _, stderr, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::{env, fs};

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::Shell;
use quorate_core::text::escape;
use tokio::runtime::Builder;

use crate::error::Error;
use crate::settings::{Listeners, Settings, unsupported};
use crate::{envoy, gateway, ratelimit};

const PROGRAM: &str = "quorate-gateway";

/// Envoy's rate limit service, an HTTP API and forward auth, in front of a Quorate cluster
#[derive(Debug, Parser)]
#[command(name = PROGRAM, version, args_conflicts_with_subcommands = true)]
#[command(after_help = "Without a command, the gateway serves until it gets SIGTERM.")]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Report every mistake in the configuration, without contacting the cluster
    Validate {
        /// Forward auth rules (*.toml), or Envoy's YAML files or their directories [default: all that is configured]
        #[arg(value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// Fail if a rule names a policy that is not in this policy file; may be repeated
        #[arg(long, value_name = "FILE")]
        policies: Vec<PathBuf>,
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Exit with 0 if the gateway on this machine is ready
    Healthcheck(Box<Listeners>),
    /// Print the policies that Envoy's rate limit service needs, for `quorate policy apply -f -`
    Policies,
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        #[arg(ignore_case = true)]
        shell: Shell,
    },
    /// Write the manual pages
    #[command(hide = true)]
    Man {
        /// Directory to write them to
        directory: PathBuf,
    },
}

/// Runs the program with the arguments and the environment of this process.
pub fn main() -> ExitCode {
    let command = command();
    let mut arguments: Vec<_> = env::args_os().collect();
    if ratelimit::is_program_name() {
        for flag in arguments.extract_if(1.., |it| ratelimit::is_foreign_flag(&command, &it.to_string_lossy())) {
            note(&format!("warning: ignoring the unknown argument {}", flag.display()));
        }
    }
    let parsed = command.try_get_matches_from(arguments).and_then(|matches| Cli::from_arg_matches(&matches));
    match parsed.map(run) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(error)) => {
            error.to_string().lines().for_each(note);
            ExitCode::FAILURE
        }
        Err(usage) if usage.use_stderr() => {
            // Without colors, because the error quotes the user's text.
            let _ = write!(stderr(), "{}{}", escape::lines(&usage.render().to_string()), variable_hint(&usage));
            ExitCode::from(2)
        }
        Err(help) => help.print().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS),
    }
}

/// Returns the parser. An empty variable counts as unset, and the help shows no variable's value.
fn command() -> clap::Command {
    let adapt = |command: clap::Command| {
        command.mut_args(|arg| match arg.get_env().map(env::var_os) {
            Some(Some(value)) if value.is_empty() => arg.env(None),
            Some(_) => arg.hide_env_values(true),
            None => arg,
        })
    };
    adapt(Cli::command()).mut_subcommands(adapt)
}

/// Names the variable behind an invalid value, which clap reports under the name of its flag.
fn variable_hint(usage: &clap::Error) -> String {
    let (flag, command) = (usage.get(clap::error::ContextKind::InvalidArg).map(ToString::to_string), command());
    let long = flag.as_deref().and_then(|flag| flag.strip_prefix("--")?.split([' ', '[', '=']).next());
    let variable =
        command.get_arguments().find(|arg| long.is_some() && arg.get_long() == long).and_then(|arg| arg.get_env());
    let variable = variable.filter(|name| env::var_os(name).is_some());
    variable
        .map(|name| format!("This setting is also read from the variable {}.\n", name.display()))
        .unwrap_or_default()
}

fn run(cli: Cli) -> Result<(), Error> {
    match cli.command {
        None => {
            quorate_http::stderr::start();
            quorate_http::stderr::report_panics();
            cli.settings.logging.install();
            review_environment();
            block_on(cli.settings.threads(), gateway::run(cli.settings))
        }
        Some(Command::Validate { paths, policies, settings }) => {
            settings.logging.install();
            block_on(1, validate::run(&settings, &paths, &policies))
        }
        Some(Command::Healthcheck(listeners)) => block_on(1, healthcheck::run(&listeners)),
        Some(Command::Policies) => print(envoy::POLICIES.as_bytes()),
        Some(Command::Completions { shell }) => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command(), PROGRAM, &mut script);
            print(&script)
        }
        Some(Command::Man { directory }) => fs::create_dir_all(&directory)
            .and_then(|()| clap_mangen::generate_to(command(), &directory))
            .map_err(Error::io(format!("write the manual pages to {}", directory.display()))),
    }
}

/// Logs the variables that have no effect.
fn review_environment() {
    let text = |text: &std::ffi::OsStr| text.to_string_lossy().into_owned();
    let variables: Vec<_> = env::vars_os().map(|(name, value)| (text(&name), text(&value))).collect();
    let known: Vec<_> = Cli::command().get_arguments().filter_map(|arg| arg.get_env().map(text)).collect();
    unsupported::review(&variables, &known).iter().for_each(|warning| tracing::warn!("{warning}"));
}

fn block_on(threads: usize, command: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
    let mut builder = if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = builder.worker_threads(threads).enable_all().build().map_err(Error::io("start the async runtime"))?;
    let result = runtime.block_on(Box::pin(command));
    // A name lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    quorate_http::stderr::flush();
    result
}

/// Writes to standard output. A reader that has left, such as `head`, is no error.
fn print(bytes: &[u8]) -> Result<(), Error> {
    match stdout().write_all(bytes) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.map_err(Error::io("write to standard output")),
    }
}

/// Writes a line to standard error, where a failure could not be reported.
fn note(line: &str) {
    quorate_http::stderr::print_line(&escape::line(line));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn json_is_served_unless_it_is_turned_off() {
        let is_served = |arguments: &[&str]| Cli::try_parse_from(arguments).unwrap().settings.listeners.serve_json;
        assert!(is_served(&[PROGRAM]) && !is_served(&[PROGRAM, "--serve-json=false"]));
    }
}
