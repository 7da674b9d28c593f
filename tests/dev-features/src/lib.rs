//! Provides the workspace's feature `dev`, with which a program shares its build with `cargo test --workspace`.
//!
//! Cargo compiles a crate again for each set of features, and the tests enable more of them, such as tokio's
//! `test-util`. With `--features dev`, this package's dependencies enable the same ones. Nothing depends on this
//! package, so building a program compiles none of them. Builds for production leave the feature off.
//!
//! If CI reports that the two builds differ, `cargo tree --workspace --edges features --invert CRATE` shows which
//! dependency to add here.
