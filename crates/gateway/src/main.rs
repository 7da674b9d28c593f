//! The `quorate-gateway` program.

fn main() {}
