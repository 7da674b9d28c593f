//! Names from release 0.1.0.

renamed! {
    super::ClockQuery as AskClock;
    super::ManualClock as HandClock;
    super::run_sampler as keep_sampling;
}
