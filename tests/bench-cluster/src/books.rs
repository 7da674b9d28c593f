//! Measures the commands that handle all customers' books, as a user runs them.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tokio::time::Instant;

use crate::fill::text;
use crate::machine;
use crate::plans::run_to_end;
use crate::quorate::Nodes;
use crate::servers::Servers;

const POLICIES: &str = r#"
[[policy]]
name = "monthly"
algorithm = "fixed_window"
limit = 0
calendar = "month"
record_usage = true
credits = true

[[plan]]
name = "pro"
limits.monthly = { limit = 1000 }
"#;

/// Arguments of `bench-cluster books`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of customers, of which each gets a plan and a lot
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=2_000_000))]
    keys: u64,
    /// Path of the `quorated` to measure, with `quorate` next to it [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    crate::on_one_thread(async {
        let mut servers = Servers::under(&std::env::temp_dir())?;
        let arguments = ["--auto-split=false".to_owned(), format!("--memory-state-bytes={}", 8_u64 << 30)];
        let (_, addresses) =
            Nodes { arguments: &arguments, ..Nodes::with_defaults(&quorated) }.start(&mut servers).await?;
        let directory = servers.directory();
        let table = |header: &str, cells: &str| {
            String::from_iter([format!("{header}\n")].into_iter().chain((0..args.keys).map(|key| text(key) + cells)))
        };
        for (name, content) in [
            ("policies.toml", POLICIES.to_owned()),
            ("plans.csv", table("key,plan", ",pro\n")),
            ("lots.csv", table("key,id,units", ",gift,500\n")),
        ] {
            fs::write(directory.join(name), content).map_err(|error| format!("{name}: {error}"))?;
        }
        let command = |line: &str| {
            let mut command = Command::new(quorated.with_file_name("quorate"));
            command.current_dir(directory).args(["--endpoints", &addresses.join(",")]).args(line.split(' '));
            command.stdout(Stdio::null());
            command
        };
        run_to_end(command("policy apply --yes -f policies.toml")).await?;
        let mut export = command("credits export monthly -o csv");
        export.stdout(File::create(directory.join("books.csv")).map_err(|error| error.to_string())?);

        println!("{} customers, {}", args.keys, machine::describe());
        let mut first = None;
        for (name, command) in [
            ("plan import", command("plan import plans.csv")),
            ("credits import", command("credits import monthly lots.csv")),
            ("credits export", export),
            ("credits reconcile", command("credits reconcile books.csv")),
        ] {
            let began = Instant::now();
            let mebibytes = run_to_end(command).await? as f64 / f64::from(1 << 20);
            let took = began.elapsed().as_secs_f64();
            let ratio = took / *first.get_or_insert(took);
            println!("{name:<18}{took:>7.1} s, {ratio:.2} of plan import, {mebibytes:.0} MiB in the CLI");
        }
        Ok(())
    })
}
