//! The model's record of a charge.

use num_rational::BigRational;

use crate::numbers::Time;

/// The record of a charge, which the caller keeps in order to refund or settle it.
///
/// ```
/// use quorate_law::{Limiter, Rule};
/// let mut key = Limiter::new(Rule::SlidingLog { limit: 2, window: 60 });
/// let charge = key.charge(0, 0, 2, None);
/// assert_eq!(key.remaining(), 0.into());
/// key.refund(&charge);
/// assert!(key.is_new());
/// ```
#[derive(Clone, Debug)]
pub struct Charge {
    /// An ID that is unique among the charges of one key.
    pub id: u64,
    /// The time of the charge.
    pub at: Time,
    /// The number of units charged.
    pub cost: u64,
    /// The expiry time, if the charge is a reservation.
    pub expires: Option<Time>,
    /// For a leaky bucket, the time at which its queue drains right after this charge.
    pub left_next: Option<BigRational>,
    /// The number of times that the [`Key`](crate::Key) had voided its charges when this one was made.
    pub epoch: u64,
}
