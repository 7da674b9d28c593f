//! Runs each seed of a batch in its own child process.

use std::os::unix::process::{CommandExt as _, parent_id};
use std::process::ExitCode;
use std::time::Duration;

use quorate_sim::schedule::options::Options;
use quorate_sim::world::{self, RunResult};
use rustix::time::{ClockId, clock_gettime};

use crate::interrupt::EXIT_INTERRUPTED;

/// The CPU time limit of one run, in seconds, to which each second of `--lasts` adds one. It ends a run that is
/// stuck in a loop. Most runs take about one second, but the largest take two minutes in an unoptimized build.
const CPU_LIMIT_SECONDS: i64 = 300;

/// Runs one seed in a child process, so that other runs cannot affect it: tokio assigns task IDs per process, and the
/// IDs determine the order in which a killed node's tasks are dropped. The child has its own process group, so Ctrl-C
/// does not reach it.
pub(crate) fn run_in_child(options: &Options) -> RunResult {
    let failed = |problem: String| RunResult::failed(options.seed, problem);
    // On Linux this is the running binary, even if a rebuild has replaced the file since.
    let mut command = match quorate_node::internals::platform::own_executable() {
        Ok(program) => std::process::Command::new(program),
        Err(error) => return failed(format!("cannot find this program: {error}")),
    };
    let parent = std::process::id().to_string();
    command.args(["--outcome", &parent]).args(options.hashed.then_some("--hashed")).args(options.arguments());
    match command.stderr(std::process::Stdio::inherit()).process_group(0).output() {
        Err(error) => failed(format!("cannot start the child process: {error}")),
        Ok(output) => serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
            failed(format!("the child process returned no result and ended with {}", output.status))
        }),
    }
}

/// Runs one seed in this process and prints the result for the parent. Exits early if the parent exits.
#[allow(clippy::disallowed_methods, reason = "the watchdog needs a real thread and real time")]
pub(crate) fn run_for_parent(options: &Options, parent: u32) -> ExitCode {
    let (seed, cpu_limit) =
        (options.seed, CPU_LIMIT_SECONDS + options.fault_duration.map_or(0, |lasts| lasts.as_secs() as i64));
    std::thread::spawn(move || {
        while clock_gettime(ClockId::ProcessCPUTime).tv_sec < cpu_limit {
            if parent_id() != parent {
                std::process::exit(i32::from(EXIT_INTERRUPTED));
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        print_json(&RunResult::failed(
            seed,
            format!("timeout: the run did not finish within {cpu_limit} s of CPU time"),
        ));
        std::process::exit(0);
    });
    print_json(&world::run(options))
}

fn print_json(result: &RunResult) -> ExitCode {
    match serde_json::to_string(result) {
        Ok(line) => {
            std::println!("{line}");
            ExitCode::SUCCESS
        }
        Err(_) => ExitCode::FAILURE,
    }
}
