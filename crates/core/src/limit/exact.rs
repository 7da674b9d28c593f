//! Integer division with an explicit rounding direction.
//!
//! Durations always round up and counts always round down, so every division in the algorithms goes through this
//! module. Operands are 128 bits wide because a timestamp times a rate needs 102 bits. Nearly all values fit in 64 bits
//! and are divided in 64 bits, which is several times faster.

use crate::caps::LONGEST_US;
use crate::units::Micros;

/// Returns `a / b` rounded up. Requires `a >= 0` and `b > 0`.
pub(super) fn div_up(a: i128, b: i128) -> i128 {
    debug_assert!(a >= 0 && b > 0);
    match (u64::try_from(a), u64::try_from(b)) {
        (Ok(a), Ok(b)) => i128::from(a.div_ceil(b)),
        _ => a / b + i128::from(a % b != 0),
    }
}

/// Returns `a / b` rounded down. Requires `a >= 0` and `b > 0`.
pub(super) fn div_down(a: i128, b: i128) -> i128 {
    debug_assert!(a >= 0 && b > 0);
    match (u64::try_from(a), u64::try_from(b)) {
        (Ok(a), Ok(b)) => i128::from(a / b),
        _ => a / b,
    }
}

/// Returns `a * m / d` rounded down, even if `a * m` would overflow 128 bits. `m` and `d` must be positive and below
/// 2^46.
pub(super) fn scale_down(a: i128, m: i128, d: i128) -> i128 {
    a.div_euclid(d) * m + (a.rem_euclid(d) * m).div_euclid(d)
}

/// Returns `a * m / d` rounded up. `m` and `d` must be positive and below 2^46.
pub(super) fn scale_up(a: i128, m: i128, d: i128) -> i128 {
    -scale_down(-a, m, d)
}

/// Converts microseconds to a duration, clamped to 0..=2^62 (146,000 years). Every duration of a valid policy fits;
/// only the wait of a key in debt can be longer.
pub(super) fn span(us: i128) -> Micros {
    Micros(us.clamp(0, i128::from(LONGEST_US)) as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn division_rounds_correctly_for_64_and_128_bit_operands() {
        assert_eq!((div_up(7, 2), div_up(8, 2), div_up(0, 9)), (4, 4, 0));
        assert_eq!((div_down(7, 2), div_down(8, 2)), (3, 4));
        let wide = i128::from(u64::MAX) * 10;
        assert_eq!((div_up(wide + 1, 10), div_down(wide + 1, 10)), (i128::from(u64::MAX) + 1, i128::from(u64::MAX)));
        assert_eq!((scale_down(10, 7, 3), scale_up(10, 7, 3)), (23, 24));
        assert_eq!((scale_down(-10, 7, 3), scale_up(-10, 7, 3)), (-24, -23));
    }

    #[test]
    fn scaling_is_exact_when_the_product_exceeds_128_bits() {
        let (a, m, d) = ((1_i128 << 80) + 1, (1 << 45) - 1, (1 << 45) - 3);
        let (q, r) = (a / d, a % d);
        assert_eq!(scale_down(a, m, d), q * m + r * m / d);
        assert_eq!(scale_down(a * d, m, d), a * m);
    }

    #[test]
    fn durations_are_clamped_to_the_valid_range() {
        assert_eq!(span(-5), Micros(0));
        assert_eq!(span(i128::MAX), Micros(1 << 62));
    }
}
