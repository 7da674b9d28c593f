//! The `quorated` binary. All logic is in the library.

use std::process::ExitCode;

/// mimalloc returns memory to the system after a spike in keys, which glibc's allocator does not, and it uses less CPU
/// time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate_node::main()
}
