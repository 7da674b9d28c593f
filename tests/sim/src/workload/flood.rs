//! The calls of a run that takes all four memory budgets of one shard to their thresholds: keys, log bytes, idempotency
//! keys and handles. The budgets grow until they have used up the nodes' memory.
//!
//! The policies of [`FLOODING`] take what they can get. All others together need far less than the ninth of each budget
//! that is left, so they must always be served.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_client::{Client, ErrorKind};
use quorate_core::Override;
use quorate_proto::v1::limits_server::Limits;
use quorate_proto::v1::requests_server::Requests;
use quorate_proto::{trailers, v1};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tonic::Status;

use super::application::{Application, SavedCharge};
use super::history::{LimitRequest, Op, Outcome};
use super::idempotent::{limit, reason, reserve, within};
use super::overrides::OverrideRequest;
use super::policies::{FLOODING, LOCKS};

/// The number of keys that each shard can hold until its bounds follow their use.
pub const TABLE_KEYS: u64 = 4_500;
/// The maximum number of idempotent requests beside the flood. Each keeps up to three keys until the end of the run.
pub const MAX_OTHER_REQUESTS: usize = 150;
/// The hash tag of the flooding keys. The other calls use it too.
const ROUTE: &str = "{k0}";
/// The number of keys that the flood of logs draws from. Their logs take more than a fixed budget.
const LOG_KEYS: u64 = 1_000;
/// The number of checks after which nearly all of those keys have a log.
const LOG_CHECKS: usize = 300;
/// The maximum number of flooding checks in one call of the application.
const CHECKS_PER_CALL: usize = 12;
/// While the handles fill, one in this many reservations is short. Once they are full, all are, so that they keep
/// crossing the threshold.
const SHORT_ONE_IN: usize = 32;
/// The number of reservations per round while a budget fills.
const FILLING_ROUND: usize = 400;
/// The number once it is full.
const FULL_ROUND: usize = 16;
/// The number of grants in a row which shows that the budget has grown.
const GRANTS_AFTER_GROWTH: usize = 400;
/// A cost that the policy of the reservations always denies.
const DENIED_COST: u64 = 2_000_000;
/// The timeout of a flooding reservation or settlement.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The records that a flood of reservations stores besides its handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Records {
    /// None.
    None,
    /// Those of idempotency keys and request IDs, until one is refused. From then on the settlements have keys, and must
    /// go ahead without them.
    Grants,
    /// Those of denied retries, which must stop at their quota.
    Denials,
}

/// The progress of the flood of reservations.
#[derive(Debug, Default)]
pub struct HandleFlood {
    started: usize,
    /// The number of grants since `is_refused` was last set.
    granted: usize,
    /// Whether a reservation with an idempotency key or a request ID was refused for lack of memory.
    is_keyed_refused: bool,
    /// Whether one without either was, since the budget last grew.
    is_refused: bool,
    /// The number of settlements that were refused for lack of memory.
    pub refused_settlements: usize,
}

/// One reservation of the flood.
#[derive(Debug)]
pub struct Reservation {
    request: v1::ReserveRequest,
    id: Option<v1::RequestId>,
    /// The idempotency key of its settlement, or an empty string.
    settlement_key: String,
}

/// The result of a [`Reservation`].
#[derive(Clone, Copy, Debug)]
pub enum Reserved {
    /// It was granted.
    Granted {
        /// Whether its settlement was refused for lack of memory.
        is_settlement_refused: bool,
    },
    /// It was refused for lack of memory.
    Refused {
        /// Whether it had an idempotency key or a request ID.
        is_keyed: bool,
    },
    /// It was denied, or failed for another reason.
    Failed,
}

impl HandleFlood {
    /// Draws the next round of reservations.
    pub fn next_round(&mut self, random: &mut SmallRng, records: Records) -> Vec<Reservation> {
        let size = |is_full| if is_full { FULL_ROUND } else { FILLING_ROUND };
        let denials = if records == Records::Denials { size(self.is_keyed_refused) / 4 } else { 0 };
        let first = self.started;
        self.started += denials + size(self.is_refused);
        let draw = |number: usize| {
            let is_denied = number < first + denials;
            let lasts = !self.is_refused && !number.is_multiple_of(SHORT_ONE_IN);
            let is_keyed = records == Records::Grants && !self.is_keyed_refused;
            let has_id = is_denied || (is_keyed && !number.is_multiple_of(5));
            let key = |is_used| if is_used { format!("flood-{number}") } else { String::new() };
            let request = v1::ReserveRequest {
                limits: vec![limit(FLOODING[2], ROUTE.to_owned(), if is_denied { DENIED_COST } else { 2 })],
                ttl_us: Some(if lasts { 3_600_000_000 } else { random.random_range(2_000_000..5_000_000) }),
                idempotency_key: key(is_keyed && !has_id),
                max_delay_us: None,
            };
            let id = has_id.then(|| v1::RequestId { id: key(true), ttl_us: None, retry: is_denied, attempt: None });
            Reservation { request, id, settlement_key: key(records == Records::Grants && self.is_keyed_refused) }
        };
        (first..self.started).map(draw).collect()
    }

    /// Records the result of a reservation.
    pub fn record(&mut self, result: Reserved) {
        match result {
            Reserved::Granted { is_settlement_refused } => {
                self.granted += 1;
                self.is_refused &= self.granted < GRANTS_AFTER_GROWTH;
                self.refused_settlements += usize::from(is_settlement_refused);
            }
            Reserved::Refused { is_keyed: true } => self.is_keyed_refused = true,
            Reserved::Refused { is_keyed: false } => (self.is_refused, self.granted) = (true, 0),
            Reserved::Failed => {}
        }
    }
}

impl Reservation {
    /// Reserves through `service`, and settles a grant.
    pub async fn make(self, service: &(impl Limits + Requests)) -> Reserved {
        let is_keyed = self.id.is_some() || !self.request.idempotency_key.is_empty();
        match reserve(service, TIMEOUT, self.request, self.id).await.map(|response| response.into_inner().handle) {
            Ok(Some(handle)) => {
                let settle = v1::SettleRequest {
                    handle: handle.text,
                    actual: vec![1],
                    idempotency_key: self.settlement_key,
                    named: Vec::new(),
                };
                let settled = Limits::settle(service, within(TIMEOUT, settle)).await;
                Reserved::Granted { is_settlement_refused: settled.is_err_and(|status| is_full(&status)) }
            }
            Err(status) if is_full(&status) => Reserved::Refused { is_keyed },
            _ => Reserved::Failed,
        }
    }
}

fn is_full(status: &Status) -> bool {
    reason(status) == trailers::IDEMPOTENCY_FULL
}

/// Draws an operator's ban of a key of a flooding policy.
pub fn draw_ban(random: &mut SmallRng) -> OverrideRequest {
    let mut ban = Override::new(format!("{ROUTE}/banned-{}", random.random_range(0..2)));
    (ban.limit, ban.reason) = (Some(0), format!("{:x}", random.random::<u64>()));
    OverrideRequest { policy: FLOODING[random.random_range(0..2)], value: ban, lifetime: None }
}

impl Application {
    /// Adds keys or log entries until a check fails.
    pub(super) async fn fill_shard(&self, client: &Client, random: &mut SmallRng) {
        // The logs come first, because they need keys too. They must not take all of a pool, which the keys share.
        let is_refused = |op: &Op| matches!(op.outcome, Outcome::Failed { kind: ErrorKind::TableFull, .. });
        let is_decided = |op: &&Op| op.client == self.index && matches!(op.outcome, Outcome::Decided(_));
        let has_all_logs = self.history.ops().iter().filter(is_decided).nth(LOG_CHECKS).is_some();
        let has_filled_logs = has_all_logs || self.history.ops().iter().any(is_refused);
        let policy = if has_filled_logs && random.random_range(0..4) > 0 { FLOODING[0] } else { FLOODING[1] };
        for _ in 0..CHECKS_PER_CALL {
            // Small checks take the last space, for which a large one is refused.
            let count = if random.random_range(0..4) == 0 { random.random_range(1..4) } else { 16 };
            let first = u64::from(random.random::<u32>());
            let keys = (first..first + count).map(|nth| if policy == FLOODING[1] { nth % LOG_KEYS } else { nth });
            let limits = keys.map(|nth| LimitRequest {
                policy,
                key: format!("{ROUTE}/{nth}"),
                cost: 1,
                limit: None,
                extras: Default::default(),
            });
            let op = self.check(client, &Mutex::default(), limits.collect(), None, (TIMEOUT, Duration::MAX)).await;
            if self.stop.load(Ordering::Relaxed) || !matches!(self.history.ops()[op].outcome, Outcome::Decided(_)) {
                return;
            }
        }
    }

    /// Checks, refunds, reserves or takes a permit on one of a few keys. It uses no tag, which would outlast the run.
    pub(super) async fn use_few_keys(&self, client: &Client, charges: &Mutex<Vec<SavedCharge>>, random: &mut SmallRng) {
        let (one, deadline) = (Self::random_limit(random), Duration::from_millis(random.random_range(300..4_000)));
        match random.random_range(0..10) {
            0 => self.hold_permit(client, LimitRequest { policy: LOCKS, key: ROUTE.to_owned(), ..one }, random).await,
            1 | 2 => self.refund(client, charges, random, deadline).await,
            3 => self.reserve(client, Self::reservable_limits(one, random), random, deadline).await,
            _ => _ = self.check(client, charges, vec![one], None, (deadline, Duration::MAX)).await,
        }
    }
}
