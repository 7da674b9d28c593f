//! A node whose disk and clock fail when they are told to: see `quorate_tests::frail`.

use std::io::Write as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    match quorate_tests::frail::run(std::env::args().skip(1)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            let _ = writeln!(std::io::stderr().lock(), "frail-node: {problem}");
            ExitCode::FAILURE
        }
    }
}
