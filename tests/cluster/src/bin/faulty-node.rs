//! A node with injectable disk and clock faults. See `quorate_tests::faults::faulty_node`.

use std::io::Write as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    match quorate_tests::faults::faulty_node::run(std::env::args().skip(1)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            let _ = writeln!(std::io::stderr().lock(), "faulty-node: {problem}");
            ExitCode::FAILURE
        }
    }
}
