//! Deterministic simulation testing for Quorate: a whole cluster and its clients in one thread, on virtual time.
//!
//! The nodes and clients are the production code. The simulator supplies their clocks, random numbers, disks and
//! network, injects faults, and checks invariants. A seed produces the same trace, byte for byte, as long as its run is
//! the first one in its process.
//!
//! Each module imports only from the modules below it:
//!
//! | Module | Purpose |
//! |---|---|
//! | [`runner`] | Runs batches of seeds, shrinks failures, and reads the table of planted faults. |
//! | [`world`] | Drives one run: bootstrap, fault injection (the nemesis), the operator, and recovery. |
//! | [`cluster`] | The machines that run nodes, and the transport between them. |
//! | [`check`] | The invariant checkers, and the observer that records the nodes' logs and states for them. |
//! | [`schedule`] | The fault schedule: which faults to inject, where and when. |
//! | [`workload`] | The clients' calls, and the history that records them. |
//! | [`environment`] | The simulated network and clocks, and disk corruption. |
//! | [`common`] | The trace, the fault counters, machine IDs and the runtime. |
//!
//! # Terms
//!
//! - A *world* is one simulated cluster with its clients, and a *run* is the simulation of one world from one seed.
//! - A *strike* is one numbered fault injection. Shrinking removes strikes from a failing run.
//! - A *theme* focuses a run's fault schedule on one scenario.
//! - A *planted fault* is a deliberate bug in the production code, which the checkers must detect.
//! - Simulated times and durations of type `i64` are in microseconds.

pub mod check;
pub mod cluster;
pub mod common;
pub mod environment;
pub mod runner;
pub mod schedule;
pub mod workload;
pub mod world;
