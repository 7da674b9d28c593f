//! Calls that use calendars, callers' limits, blocks, adjustments and permits.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_client::Client;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::application::{Application, SavedCharge};
use super::floors::{may_use_floors, with_random_floor};
use super::history::{Call, LimitRequest, Outcome};
use super::plans::{METERED, PLANNED};
use super::policies::{FAIL_OPEN, LEAKY, LOGINS, PERMITS, PLANS, QUOTA};
use super::supplied::{ESCROWED, FIRST_USE, MOVING};

/// The number of keys that these calls use. They are the first of the ordinary keys.
pub(super) const OPERATION_KEYS: usize = 3;

impl Application {
    /// Makes a short sequence of calls on one key.
    pub(super) async fn operate(&self, client: &Client, random: &mut SmallRng) {
        let key = format!("{{k{}}}", random.random_range(0..OPERATION_KEYS));
        let one = LimitRequest { key, ..Self::random_limit(random) };
        let one = match random.random_range(0..21) {
            19.. => LimitRequest { policy: MOVING, ..one },
            18 => return self.check_escrowed(client, random).await,
            17 => LimitRequest { policy: ESCROWED, key: "{k0}0".to_owned(), ..one },
            14.. => LimitRequest { policy: FIRST_USE, ..one },
            10.. => LimitRequest { policy: PLANNED[random.random_range(0..PLANNED.len())], ..one },
            0 | 1 => return self.renew_permit(client, LimitRequest { policy: PERMITS, ..one }, random).await,
            2 => return self.hold_permit(client, LimitRequest { policy: PERMITS, ..one }, random).await,
            3 | 4 => LimitRequest { policy: PLANS[random.random_range(0..2)], ..one },
            5 | 6 => LimitRequest { policy: LOGINS[random.random_range(0..2)], ..one },
            7 => LimitRequest { policy: QUOTA, ..one },
            8 => LimitRequest { policy: FAIL_OPEN, key: format!("{{hot{}}}", random.random_range(0..2)), ..one },
            _ => one,
        };
        let charges = Mutex::default();
        for _ in 0..random.random_range(2..7) {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            self.use_key(client, &charges, one.clone(), random).await;
            tokio::time::sleep(Duration::from_millis(random.random_range(0..300))).await;
        }
    }

    async fn use_key(
        &self,
        client: &Client,
        charges: &Mutex<Vec<SavedCharge>>,
        one: LimitRequest,
        random: &mut SmallRng,
    ) {
        let deadline = random_deadline(random);
        let brings_limit =
            [PLANS[0], PLANS[1], FIRST_USE, ESCROWED, MOVING].contains(&one.policy) && random.random_range(0..4) > 0;
        let limited = LimitRequest { limit: brings_limit.then(|| random.random_range(0..12)), ..one.clone() };
        let limited = with_random_floor(client, limited, random);
        match random.random_range(0..23) {
            20 if may_use_floors(client, &one) => self.block(client, one, random, deadline).await,
            21.. if may_use_floors(client, &one) => self.reserve_fixed(client, limited, random, deadline).await,
            0 => self.reset(client, one, deadline).await,
            1 | 2 => self.refund(client, charges, random, deadline).await,
            3 | 4 => self.peek(client, limited, deadline).await,
            5..9 if one.policy != LEAKY => self.adjust(client, one, random.random_range(-6..6), deadline).await,
            9 if one.policy != LEAKY => self.reserve(client, vec![limited], random, deadline).await,
            10..14 if one.policy == METERED => {
                let tag = Some(self.tag(random, &one.key));
                self.check(client, charges, vec![one, Self::random_limit(random)], tag, (deadline, Duration::MAX))
                    .await;
            }
            _ => {
                let tag = random.random::<bool>().then(|| self.tag(random, &one.key));
                self.check(client, charges, vec![limited], tag, (deadline, Duration::MAX)).await;
            }
        }
    }

    async fn adjust(&self, client: &Client, one: LimitRequest, units: i64, deadline: Duration) {
        let op = self.history.begin(self.index, Call::Adjust(one.clone(), units), None, self.now());
        let answer = client.adjust(one.policy, &one.key, units).deadline(deadline).await;
        self.history.end(op, answer.as_ref().map_or_else(Outcome::from, Outcome::from), self.now());
    }

    /// Takes a permit with a plain check, renews it a few times, sometimes too late, and usually releases it.
    async fn renew_permit(&self, client: &Client, one: LimitRequest, random: &mut SmallRng) {
        let (charges, tag) = (Mutex::default(), self.tag(random, &one.key));
        self.check(client, &charges, vec![one], Some(tag), (random_deadline(random), Duration::MAX)).await;
        let Some((charge, requested)) = charges.into_inner().unwrap_or_else(PoisonError::into_inner).pop() else {
            return;
        };
        for _ in 0..random.random_range(0..4) {
            tokio::time::sleep(Duration::from_millis(random.random_range(0..2_600))).await;
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let call = Call::Renew(requested.clone(), charge.receipts().copied().collect());
            let op = self.history.begin(self.index, call, None, self.now());
            let renewed = client.renew(&charge).deadline(random_deadline(random)).await;
            self.history.end(op, renewed.map_or_else(|error| Outcome::from(&error), Outcome::Renewed), self.now());
        }
        if random.random_range(0..4) > 0 {
            let deadline = random_deadline(random);
            self.refund(client, &Mutex::new(vec![(charge, requested)]), random, deadline).await;
        }
    }

    /// Holds a permit that renews itself, and then drops it.
    pub(super) async fn hold_permit(&self, client: &Client, one: LimitRequest, random: &mut SmallRng) {
        let op = self.history.begin(self.index, Call::Check(vec![one.clone()]), None, self.now());
        let permit = client.permit(one.policy, &one.key).cost(one.cost).deadline(random_deadline(random)).await;
        let outcome = permit.as_ref().map_or_else(Outcome::from, |permit| Outcome::of(permit.decision()));
        self.history.end(op, outcome, self.now());
        tokio::time::sleep(Duration::from_millis(random.random_range(0..3_000))).await;
    }
}

fn random_deadline(random: &mut SmallRng) -> Duration {
    Duration::from_millis(random.random_range(300..4_000))
}
