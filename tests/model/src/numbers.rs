//! The time type, and conversions to and from exact rational numbers.

use num_bigint::BigInt;
use num_rational::BigRational;
use num_traits::{Signed, Zero};

/// A timestamp or duration in microseconds.
pub type Time = i128;

pub(crate) fn rational(n: impl Into<BigInt>) -> BigRational {
    BigRational::from_integer(n.into())
}

pub(crate) fn floor_at_zero(x: &BigRational) -> BigInt {
    let floor = x.floor().to_integer();
    if floor.is_negative() { BigInt::zero() } else { floor }
}
