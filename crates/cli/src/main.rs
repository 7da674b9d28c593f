//! The `quorate` binary. All logic is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    quorate_cli::main()
}
