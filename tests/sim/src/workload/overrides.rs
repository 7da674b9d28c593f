//! The overrides that the operator sets.

use quorate_core::{Micros, Override};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use super::mix::OptionMix;
use super::operations::OPERATION_KEYS;
use super::plans::PLANNED;
use super::policies::{
    FAIL_OPEN, LEAKY, LEASED, LOCAL_SHARE, LOGINS, PERMITS, PLANS, POLICIES, QUOTA, SHADOW, rate, secs,
};
use super::supplied::ESCROWED;

/// An override that the operator asks for.
#[derive(Clone, Debug)]
pub struct OverrideRequest {
    /// The policy name.
    pub policy: &'static str,
    /// The key and its numbers. No other request has the same `reason`, which identifies it in the log.
    pub value: Override,
    /// The time for which it lasts, or `None` if it has no end.
    pub lifetime: Option<Micros>,
}

impl OverrideRequest {
    /// Draws a short override of one of many keys, under a policy that evicts keys.
    pub fn draw_among_many(random: &mut SmallRng) -> OverrideRequest {
        let mut value = Override::new(format!("{{c{}}}", random.random_range(0..8)));
        (value.limit, value.reason) = (Some(random.random_range(0..30)), format!("{:x}", random.random::<u64>()));
        OverrideRequest { policy: POLICIES[2], value, lifetime: Some(Micros(random.random_range(100_000..2_000_000))) }
    }

    /// Draws an override that takes a key out of the window of a policy whose forfeits are fractions.
    pub fn draw_own_window(random: &mut SmallRng) -> OverrideRequest {
        let mut value = Override::new(format!("{{k0}}{}", random.random_range(0..3)));
        value.window = Some(secs(random.random_range(4..40)));
        value.reason = format!("{:x}", random.random::<u64>());
        OverrideRequest { policy: ESCROWED, value, lifetime: Some(Micros(random.random_range(300_000..12_000_000))) }
    }

    /// Draws an override of a key that the clients use often.
    pub fn draw(random: &mut SmallRng, mix: OptionMix) -> OverrideRequest {
        let (hot, ordinary) = (random.random_range(0..2), random.random_range(0..OPERATION_KEYS));
        let (hot, ordinary) = (format!("{{hot{hot}}}"), format!("{{k{ordinary}}}"));
        let (policies, key): (&[&'static str], _) = match random.random_range(0..8) {
            0 if mix.leases => (&LEASED, hot),
            0..3 => (&[FAIL_OPEN], hot),
            3..5 => (&POLICIES, ordinary),
            5 => (&PLANNED, ordinary),
            _ => (&[QUOTA, PLANS[0], PLANS[1], LOGINS[0], LOGINS[1], PERMITS], ordinary),
        };
        let (policy, mut value) = (*policies.choose(random).unwrap_or(&QUOTA), Override::new(key));
        let amount = random.random_range(0..30) * if LEASED.contains(&policy) { 20 } else { 1 };
        match policy {
            // The checkers expect a result for each limit of the other policies.
            SHADOW | QUOTA | PERMITS if random.random_range(0..3) == 0 => value.unlimited = true,
            PERMITS => value.limit = Some(amount),
            LEAKY => (value.queue, value.rate) = (Some(amount), random.random::<bool>().then_some(rate((5, 1)))),
            // Each capacity has its own rate. At the same rate, a lower capacity would keep a charge refundable even
            // after a reset, which the reference model does not.
            _ if [LOCAL_SHARE, SHADOW, LEASED[0], LOGINS[1], PLANNED[1]].contains(&policy) => {
                (value.capacity, value.refill) = (Some(amount), Some(rate((3 * amount + 1, 7))));
            }
            _ => {
                // Nodes refuse a lasting window that is shorter than that of a recorded total.
                let shortest = if policy == PLANNED[0] { 3 } else { 2 };
                value.window = random.random::<bool>().then(|| secs(random.random_range(shortest..6)));
                value.limit = (value.window.is_none() || random.random()).then_some(amount);
            }
        }
        value.reason = format!("{:x}", random.random::<u64>());
        let lifetime = (random.random_range(0..3) > 0).then(|| Micros(random.random_range(100_000..4_000_000)));
        OverrideRequest { policy, value, lifetime }
    }
}
