//! The `quorate` binary. All logic is in the library, where tests can reach it.

use std::process::ExitCode;

fn main() -> ExitCode {
    quorate_cli::main()
}
