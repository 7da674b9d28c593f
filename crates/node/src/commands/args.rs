//! The command line of `quorated`. The node's flags are generated from the settings table, so every setting has one.

use crate::control::COMMANDS_VERSION;
use crate::settings::{Kind, SETTINGS, Setting};
use clap::builder::PathBufValueParser;
use clap::{Arg, ArgAction, ArgMatches, Args as _, Command};

use crate::commands::parent::PARENT;
use crate::commands::{dev, dump, healthcheck, manuals, restore, salvage};

/// The flag that validates the settings instead of running a node.
pub(crate) const CHECK_CONFIG: &str = "check-config";

const ABOUT: &str = "A node of the replicated rate limiter Quorate";
const LONG_ABOUT: &str = "A node of the replicated rate limiter Quorate.

Without a command, runs a node until SIGTERM or SIGINT. Settings come from flags, QUORATE_* environment variables,
the --config file and defaults, in that order of precedence. `quorated dev` runs a whole cluster on this machine.
SIGHUP reloads the TLS files. The clients' QUORATE_TLS_* and QUORATE_TOKEN* variables are ignored.
A SIZE is in bytes or has a unit, as in 4GiB. A DURATION is in milliseconds or has a unit, as in 1.5s.

Exit codes: 0 success, 1 failure, 2 invalid usage or settings, 3 the node was removed from its cluster.";

/// Builds the command-line parser.
pub(crate) fn command() -> Command {
    let dev =
        dev::DevArgs::augment_args(Command::new("dev")).about("Run a local cluster for evaluation and development");
    let dump = dump::DumpArgs::augment_args(Command::new("dump")).about("Print the contents of a stopped node's log");
    let restore = restore::RestoreArgs::augment_args(Command::new("restore"))
        .about("Restore a backup into an empty data directory, as a node of a new cluster");
    let salvage = salvage::SalvageArgs::augment_args(Command::new("salvage"))
        .about("Write a backup from a stopped node's data: the last resort after a majority is permanently lost");
    let log = Command::new("log").about("Inspect a stopped node's log").subcommand(dump).arg_required_else_help(true);
    let healthcheck = healthcheck::HealthcheckArgs::augment_args(Command::new("healthcheck"))
        .about("Exit with 0 if the node on this machine is ready, and otherwise print why and exit with 1");
    let completions =
        manuals::CompletionsArgs::augment_args(Command::new("completions")).about("Print a shell's completion script");
    let man = manuals::ManArgs::augment_args(Command::new("man")).about("Write the manual pages into a directory");
    let parent = Arg::new(PARENT).long(PARENT).hide(true).value_parser(clap::value_parser!(i32));
    let config = Arg::new("config")
        .long("config")
        .value_name("FILE")
        .env("QUORATE_CONFIG")
        .value_parser(PathBufValueParser::new())
        .help("The settings file; deploy/node.toml describes every setting");
    let check_config = Arg::new(CHECK_CONFIG)
        .long(CHECK_CONFIG)
        .action(ArgAction::SetTrue)
        .help("Validate and print the given settings, check the TLS files, and exit without starting a node");
    Command::new("quorated")
        .version(env!("CARGO_PKG_VERSION"))
        .long_version(format!("{}\nsupports cluster versions up to {COMMANDS_VERSION}", env!("CARGO_PKG_VERSION")))
        .about(ABOUT)
        .long_about(LONG_ABOUT)
        .args_conflicts_with_subcommands(true)
        .max_term_width(110)
        .arg(config)
        .arg(check_config)
        .arg(parent)
        .args(SETTINGS.iter().map(flag))
        .subcommand(dev)
        .subcommand(restore)
        .subcommand(salvage)
        .subcommand(log)
        .subcommands([healthcheck, completions, man])
}

/// Returns the name and value of each setting that was passed as a flag.
pub(crate) fn setting_flags(matches: &ArgMatches) -> Vec<(&'static str, String)> {
    let text =
        |setting: &Setting| Some(matches.get_many::<String>(setting.name)?.cloned().collect::<Vec<_>>().join(","));
    SETTINGS.iter().filter_map(|setting| Some((setting.name, text(setting)?))).collect()
}

fn flag(setting: &'static Setting) -> Arg {
    let default = if setting.default.is_empty() { String::new() } else { format!(" [default: {}]", setting.default) };
    let arg = Arg::new(setting.name)
        .long(setting.flag())
        .action(if setting.is_list() { ArgAction::Append } else { ArgAction::Set })
        .help_heading("Settings")
        .help(format!("{} [{}]{default} [env: {}]", setting.meaning, setting.allowed(), setting.env()));
    match setting.kind {
        Kind::Bool => arg.num_args(0..=1).require_equals(true).default_missing_value("true").value_name("BOOL"),
        Kind::Whole(..) if setting.name.ends_with("_bytes") => arg.value_name("SIZE"),
        Kind::Whole(..) if setting.name.ends_with("_ms") => arg.value_name("DURATION"),
        Kind::Whole(..) => arg.value_name("NUMBER"),
        Kind::Word(_) => arg.value_name("WORD"),
        Kind::Text(..) if setting.name == "http" => arg.value_name("ADDRESS"),
        Kind::Text(..) if setting.name == "data_dir" => arg.value_name("DIR"),
        Kind::Text(..) if setting.name.starts_with("tls.") => arg.value_name("FILE"),
        Kind::Text(..) => arg.value_name("TEXT"),
    }
}
