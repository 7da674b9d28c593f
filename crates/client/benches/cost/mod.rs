//! Measures the cost of one iteration of a benchmark. The default unit is CPU time, which load on the machine distorts
//! less than wall-clock time. With `-- --instructions` the unit is instructions, which do not depend on load at all.
//!
//! To count instructions, the program runs itself twice under callgrind with a single benchmark selected and two
//! different iteration counts. Subtracting the two totals removes the setup cost.

use std::process::{Command, exit};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Flag that selects instruction counting.
const INSTRUCTIONS: &str = "--instructions";
/// Flag with which the program runs itself under callgrind: `--only NAME ITERATIONS`.
const ONLY: &str = "--only";
/// Iterations of the shorter callgrind run: enough to make the client's background work negligible.
const CALLGRIND_ITERATIONS: u32 = 10_000;

/// The measurement mode.
#[derive(Debug)]
pub(crate) enum Meter {
    Nanoseconds,
    Instructions,
    /// Runs the named benchmark this many times and exits without reporting anything.
    Only(String, u32),
}

impl Meter {
    /// Reads the mode from the command line.
    pub(crate) fn from_args() -> Meter {
        let arguments: Vec<String> = std::env::args().collect();
        let after = |name: &str| Some(arguments.iter().skip_while(|one| *one != name).skip(1).collect::<Vec<_>>());
        match after(ONLY).as_deref() {
            Some([name, times]) => {
                Meter::Only((*name).clone(), times.parse().expect("--only takes a name and an iteration count"))
            }
            _ if arguments.iter().any(|one| one == INSTRUCTIONS) => Meter::Instructions,
            _ => Meter::Nanoseconds,
        }
    }

    /// Returns how many times to repeat a measurement. Instruction counts do not vary, so one round is enough for them.
    pub(crate) fn rounds(&self) -> usize {
        if matches!(self, Meter::Nanoseconds) { 9 } else { 1 }
    }

    pub(crate) fn unit(&self) -> &'static str {
        if matches!(self, Meter::Nanoseconds) { "ns" } else { "instructions" }
    }

    /// Returns the average cost of one call of `once`. CPU time is averaged over `times` calls.
    pub(crate) async fn measure<F: Future<Output = ()>>(
        &self,
        name: &str,
        times: u32,
        mut once: impl FnMut() -> F,
    ) -> i64 {
        match self {
            Meter::Nanoseconds => {
                let started = cpu_time();
                for _ in 0..times {
                    once().await;
                }
                ((cpu_time() - started).as_nanos() / u128::from(times)) as i64
            }
            Meter::Instructions => {
                (count_instructions(name, 3 * CALLGRIND_ITERATIONS) - count_instructions(name, CALLGRIND_ITERATIONS))
                    / i64::from(2 * CALLGRIND_ITERATIONS)
            }
            Meter::Only(only, times) if only == name => {
                for _ in 0..*times {
                    once().await;
                }
                exit(0)
            }
            Meter::Only(..) => 0,
        }
    }
}

/// Returns the CPU time that this process has used.
fn cpu_time() -> Duration {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(used.tv_sec.unsigned_abs(), used.tv_nsec.unsigned_abs() as u32)
}

/// Returns the total instruction count of a child process that runs only the named benchmark, `times` times.
fn count_instructions(name: &str, times: u32) -> i64 {
    let program = std::env::current_exe().expect("the path of the benchmark executable is available");
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]).arg(program);
    let output = valgrind.args([ONLY, name, &times.to_string()]).output().expect("valgrind is installed");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "the benchmark failed under callgrind: {stderr}");
    let count = stderr.lines().find_map(|line| line.split_once("Collected : ")?.1.trim().parse().ok());
    count.unwrap_or_else(|| panic!("callgrind printed no instruction count for {name}: {stderr}"))
}
