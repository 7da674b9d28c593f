//! The request IDs of a customer who wants one order to be served on the grant of another.

use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use sha2::{Digest as _, Sha256};

use super::Order;

/// The length of the text with which all long IDs start. An ID has at most 255 bytes.
const PADDING_BYTES: usize = 300;

/// Returns an ID for `order` that differs from those of the `earlier` ones. Most are IDs that the service derives from those.
pub(super) fn choose(random: &mut SmallRng, order: &Order, earlier: &[Order]) -> String {
    let long = format!("{}{order}", "x".repeat(PADDING_BYTES));
    let Some(Order { id: other, .. }) = earlier.choose(random) else {
        return if random.random() { order.to_string() } else { long };
    };
    let chosen = match random.random_range(0..6) {
        0 => long.clone(),
        1 => derive("sha256", other),
        2 | 3 => derive("after", other),
        4 => derive("after", &derive("after", other)),
        _ => derive("after", &derive("sha256", other)),
    };
    if earlier.iter().any(|it| it.id == chosen) { long } else { chosen }
}

fn derive(prefix: &str, id: &str) -> String {
    let hash: String = Sha256::digest(id).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{prefix}:{hash}")
}
