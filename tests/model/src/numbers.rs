//! The time type, and conversions to and from exact rational numbers.

use num_bigint::BigInt;
use num_rational::BigRational;
use num_traits::{Signed, Zero};

/// A timestamp or duration in microseconds.
pub type Time = i128;

pub(crate) fn rational(n: impl Into<BigInt>) -> BigRational {
    BigRational::from_integer(n.into())
}

/// Returns `numerator / denominator`, for a positive denominator. Unlike the operators, it does not reduce the fraction, which
/// would take most of a history's time.
pub(crate) fn fraction(numerator: BigInt, denominator: impl Into<BigInt>) -> BigRational {
    BigRational::new_raw(numerator, denominator.into())
}

/// Returns `x - n`, likewise.
pub(crate) fn minus(x: &BigRational, n: impl Into<BigInt>) -> BigRational {
    fraction(x.numer() - x.denom() * n.into(), x.denom().clone())
}

pub(crate) fn floor_at_zero(x: &BigRational) -> BigInt {
    let floor = x.floor().to_integer();
    if floor.is_negative() { BigInt::zero() } else { floor }
}
