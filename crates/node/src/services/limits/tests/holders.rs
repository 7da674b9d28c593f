//! The holders of a request ID's grant, their give-ups, and moving on to a successor.

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::trailers;
use quorate_proto::v1::ended::Cause;
use quorate_proto::v1::give_up_request::Call;
use quorate_proto::v1::node_command::Command;
use quorate_proto::v1::requests_server::Requests;
use quorate_proto::v1::{self, CallerLimit};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;
use tonic::{Request, Status};

use super::cluster::{Delivery, MemoryCluster, PROMPT};
use super::ended::{ended, keys_of_halves};
use super::memory::no_memory;
use super::requests::id;
use super::{is_allowed, limit, reason};
use crate::caps;
use crate::services::forward::errors::{has_reason, may_have_charged};

/// The calls for one order, as middleware makes them.
#[derive(Clone)]
pub(super) struct Order {
    pub(super) cluster: MemoryCluster,
    pub(super) limits: Vec<CallerLimit>,
    is_reservation: bool,
    timeout: Duration,
}

/// Returns a check and a reservation on one shard, on two, and on one that can be split between their keys.
fn orders() -> impl Iterator<Item = Order> {
    let keys = MemoryCluster::new().keys();
    let layouts = [keys[..1].to_vec(), keys.to_vec(), keys_of_halves().to_vec()];
    layouts.into_iter().flat_map(|keys| [false, true].map(|is_reservation| order(&keys, is_reservation)))
}

pub(super) fn order(keys: &[String], is_reservation: bool) -> Order {
    let limits = keys.iter().map(|key| limit("api", key, 3)).collect();
    Order { cluster: MemoryCluster::new(), limits, is_reservation, timeout: Duration::from_secs(5) }
}

pub(super) fn attempt(text: &str, number: u64) -> v1::RequestId {
    let attempt = v1::Attempt { number, moves_on: true, after_lapsed_denial: true, ..Default::default() };
    v1::RequestId { attempt: Some(attempt), ..id(text) }
}

impl Order {
    fn call(&self, request: v1::RequestId) -> Call {
        let (request, limits) = (Some(request), self.limits.clone());
        if self.is_reservation {
            let call = v1::ReserveRequest { limits, ttl_us: Some(3_000_000_000), ..Default::default() };
            return Call::Reserve(v1::ReserveWithId { request, call: Some(call) });
        }
        Call::Check(v1::CheckWithId { request, call: Some(v1::LimitsCheckRequest { limits, ..Default::default() }) })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    pub(super) async fn send(&self, request: v1::RequestId) -> Result<v1::LimitsCheckResponse, Status> {
        match self.call(request) {
            Call::Check(call) => Ok(self.cluster.service().check(self.request(call)).await?.into_inner()),
            Call::Reserve(call) => {
                let reserved = self.cluster.service().reserve(self.request(call)).await?.into_inner();
                Ok(v1::LimitsCheckResponse { decision: reserved.decision, ended: reserved.ended, ..Default::default() })
            }
        }
    }

    pub(super) async fn is_served(&self, request: v1::RequestId) -> bool {
        let response = self.send(request).await.unwrap();
        is_allowed(&response) && response.ended.is_none()
    }

    async fn give_up(&self, request: v1::RequestId) -> Result<u32, Status> {
        let request = self.request(v1::GiveUpRequest { call: Some(self.call(request)) });
        Ok(self.cluster.service().give_up(request).await?.get_ref().changed)
    }

    /// Returns how often each limit has billed the order, which must be the same for all.
    fn bills(&self) -> u64 {
        let used = Vec::from_iter(self.limits.iter().map(|limit| self.cluster.used(&limit.policy, &limit.key)));
        assert!(used.iter().all(|units| *units == used[0] && units % 3 == 0), "{used:?}");
        used[0] / 3
    }
}

#[tokio::test(start_paused = true)]
async fn grant_is_refunded_when_its_last_holder_gives_up() {
    for splits_at in 0..3 {
        for order in orders() {
            let disturb = |step| {
                if step == splits_at {
                    order.cluster.split();
                }
                order.cluster.reload();
            };
            assert!(order.is_served(attempt("r", 1)).await);
            disturb(0);
            assert!(order.is_served(attempt("r", 2)).await);
            disturb(1);
            for _ in 0..2 {
                assert_eq!((order.give_up(attempt("r", 1)).await.unwrap(), order.bills()), (0, 1));
            }
            disturb(2);
            order.cluster.restore();
            for _ in 0..2 {
                let changed = order.give_up(attempt("r", 2)).await.unwrap();
                assert_eq!((changed as usize, order.bills()), (order.limits.len(), 0));
            }
            let older_client = order.send(id("r")).await.unwrap();
            assert_eq!(older_client.ended, ended(Cause::Refunded, &vec![0; order.limits.len()]));
            for number in [3, 4] {
                assert_eq!(reason(order.send(attempt("r", number)).await), "superseded");
                order.cluster.reload();
            }
            assert_eq!(order.bills(), 0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn give_up_that_overtakes_its_call_keeps_it_from_charging_or_holding() {
    for order in orders() {
        assert_eq!(order.give_up(attempt("r", 1)).await.unwrap(), 0);
        order.cluster.split();
        order.cluster.reload();
        assert_eq!((reason(order.send(attempt("r", 1)).await), order.bills()), ("InvalidArgument".into(), 0));
        assert!(order.is_served(attempt("r", 2)).await);
        order.give_up(attempt("r", 3)).await.unwrap();
        for late in [1, 3] {
            assert_eq!((reason(order.send(attempt("r", late)).await), order.bills()), ("InvalidArgument".into(), 1));
        }
        order.give_up(attempt("r", 2)).await.unwrap();
        assert_eq!(order.bills(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn call_without_a_number_without_memory_or_beyond_16_holders_pins_the_charge() {
    for (cause, holders, bills) in [("none", 16, 0), ("number", 1, 1), ("memory", 2, 1), ("holders", 17, 1)] {
        for order in orders() {
            for number in 0..holders {
                assert!(order.is_served(attempt("r", number)).await, "{cause}");
                match cause {
                    "number" => assert!(order.is_served(id("r")).await),
                    "memory" => order.cluster.set_bounds(no_memory()),
                    _ => {}
                }
            }
            for number in 0..holders {
                order.give_up(attempt("r", number)).await.unwrap();
            }
            assert_eq!(order.bills(), bills, "{cause}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_finishes_an_interrupted_give_up() {
    for order in orders() {
        assert!(order.is_served(attempt("r", 1)).await);
        order.cluster.set_network(|_, command| match command.command {
            Some(Command::Refund(_) | Command::Settle(_)) => Delivery::Unreachable,
            _ => PROMPT,
        });
        assert!(may_have_charged(&order.give_up(attempt("r", 1)).await.unwrap_err()));
        sleep(caps::ROLLBACK_TIMEOUT).await;
        assert_eq!((reason(order.send(attempt("r", 2)).await), order.bills()), ("Unavailable".into(), 1));
        order.cluster.set_network(|_, _| PROMPT);
        assert_eq!((reason(order.send(attempt("r", 3)).await), order.bills()), ("superseded".into(), 0));
    }
}

#[tokio::test(start_paused = true)]
async fn give_up_on_slow_shards_finishes_after_its_deadline() {
    for order in orders() {
        let order = Order { timeout: Duration::from_secs(1), ..order };
        assert!(order.is_served(attempt("r", 1)).await);
        order.cluster.set_network(|_, _| Delivery::After(Duration::from_millis(400)));
        assert!(may_have_charged(&order.give_up(attempt("r", 1)).await.unwrap_err()));
        sleep(caps::ROLLBACK_TIMEOUT).await;
        assert_eq!(order.bills(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn give_up_with_other_content_changes_nothing() {
    for order in orders() {
        assert!(order.is_served(attempt("r", 1)).await);
        let other = Order { is_reservation: !order.is_reservation, ..order.clone() };
        let refusal = other.give_up(attempt("r", 1)).await.unwrap_err();
        assert!(has_reason(&refusal, trailers::KEY_REUSED) && refusal.message().contains("original"), "{refusal}");
        assert_eq!((order.give_up(attempt("r", 2)).await.unwrap(), order.bills()), (0, 1));
        order.give_up(attempt("r", 1)).await.unwrap();
        assert_eq!(order.bills(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn predecessor_lasts_as_long_as_its_successor() {
    for order in orders() {
        assert!(order.is_served(attempt("r", 1)).await);
        order.give_up(attempt("r", 1)).await.unwrap();
        for (number, seconds) in [(2, 590), (3, 590)] {
            order.cluster.advance(seconds);
            order.cluster.reload();
            assert_eq!(reason(order.send(attempt("r", number)).await), "superseded");
            assert!(order.is_served(attempt("successor", number)).await);
            assert_eq!(order.bills(), 1);
        }
        assert!(order.is_served(id("r")).await, "for an older client, the answer has ended on time");
        assert_eq!(order.bills(), 2);
    }
}

/// Returns an order whose first limit is used up for 3 seconds.
pub(super) async fn denied_order(keys: &[String]) -> Order {
    let mut order = order(keys, false);
    order.limits[0] = limit("brief", &keys[0], 1);
    assert!(is_allowed(&order.cluster.check(&order.limits[..1], "").await.unwrap()));
    order
}

#[tokio::test(start_paused = true)]
async fn give_up_of_a_denial_fails_until_every_shard_has_rolled_it_back() {
    let order = denied_order(&MemoryCluster::new().keys()).await;
    order.cluster.set_network(|_, command| match command.command {
        Some(Command::Refund(_)) => Delivery::Unreachable,
        _ => PROMPT,
    });
    assert!(!is_allowed(&order.send(attempt("r", 1)).await.unwrap()));
    assert_eq!(reason(order.give_up(attempt("r", 1)).await), "Unavailable");
    sleep(2 * caps::ROLLBACK_TIMEOUT).await;
    let used = || order.cluster.used("api", &order.limits[1].key);
    assert_eq!(used(), 3);
    order.cluster.set_network(|_, _| PROMPT);
    order.give_up(attempt("r", 1)).await.unwrap();
    assert_eq!(used(), 0);
}

#[tokio::test(start_paused = true)]
async fn denial_is_superseded_although_a_split_has_divided_another_part() {
    let ([lower, upper], [_, other]) = (keys_of_halves(), MemoryCluster::new().keys());
    let order = denied_order(&[other, lower, upper]).await;
    let (cluster, mut has_split) = (order.cluster.clone(), false);
    let split = async {
        sleep(Duration::from_millis(50)).await;
        cluster.split();
    };
    order.cluster.set_network(move |shard, _| match shard.0 == 1 && !std::mem::replace(&mut has_split, true) {
        true => Delivery::After(Duration::from_millis(100)),
        false => PROMPT,
    });
    let (denial, ()) = tokio::join!(order.send(attempt("r", 1)), split);
    assert_eq!(denial.unwrap().decision.unwrap().limits.len(), 1);
    order.cluster.advance(3);
    assert_eq!(reason(order.send(attempt("r", 2)).await), "superseded");
}

#[tokio::test(start_paused = true)]
async fn explicit_refund_moves_a_repeat_on_only_if_it_asks() {
    let order = order(&MemoryCluster::new().keys()[..1], false);
    assert!(order.is_served(attempt("r", 1)).await);
    let Call::Check(check) = order.call(attempt("r", 1)) else { unreachable!() };
    order.cluster.service().refund_check(Request::new(check)).await.unwrap();
    assert_eq!(order.send(attempt("r", 2)).await.unwrap().ended, ended(Cause::Refunded, &[0]));
    let mut anew = attempt("r", 3);
    anew.attempt.as_mut().unwrap().after_refund = true;
    assert_eq!(reason(order.send(anew).await), "superseded");
}

#[tokio::test(start_paused = true)]
async fn attempt_costs_no_entry_and_six_bytes() {
    for pinned in orders() {
        let numbered = Order { cluster: MemoryCluster::new(), ..pinned.clone() };
        assert!(pinned.is_served(id("r")).await && numbered.is_served(attempt("r", 1)).await);
        let bytes = |order: &Order| order.cluster.record_bytes().iter().sum::<u64>();
        assert_eq!((numbered.cluster.entries(), bytes(&numbered)), (pinned.cluster.entries(), bytes(&pinned) + 6));
    }
}

#[tokio::test(start_paused = true)]
async fn reservation_with_a_late_slot_takes_none_and_its_repeat_may_have_another_delay() {
    let cluster = MemoryCluster::new();
    let reserve = async |text, max_delay_us| {
        let limits = vec![CallerLimit { fixed: true, ..limit("queue", "k", 1) }];
        let call = Some(v1::ReserveRequest { limits, max_delay_us, ..Default::default() });
        let request = Request::new(v1::ReserveWithId { request: Some(id(text)), call });
        cluster.service().reserve(request).await.unwrap().into_inner().decision.unwrap()
    };
    let first = reserve("first", Some(0)).await;
    assert!(first.allowed && !reserve("impatient", Some(1_000_000)).await.allowed);
    assert_eq!(reserve("patient", None).await.delay_us, Some(3_600_000_000));
    assert_eq!(reserve("first", Some(5)).await, first);
}

/// Makes one attempt that follows the successors, and gives it up unless it is served. Returns whether it is.
async fn serve(order: &Order, number: u64, wants_grant: bool) -> bool {
    let brief = Order { timeout: Duration::from_millis(60), ..order.clone() };
    for successor in 0.. {
        let request = attempt(&format!("r{successor}"), number);
        let may_hold = match brief.send(request.clone()).await {
            Err(status) if has_reason(&status, "superseded") => continue,
            Err(status) => may_have_charged(&status),
            Ok(response) if wants_grant && is_allowed(&response) => {
                assert_eq!(response.ended, None);
                return true;
            }
            Ok(_) => true,
        };
        while may_hold && order.give_up(request.clone()).await.is_err() {}
        break;
    }
    false
}

#[tokio::test(start_paused = true)]
async fn racing_attempts_are_billed_once_if_any_is_served() {
    let mut outcomes = [0, 0];
    for seed in 0..25 {
        for order in orders() {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut network = SmallRng::seed_from_u64(random.random());
            order.cluster.set_network(move |_, _| match network.random_range(0..10) {
                0 => Delivery::Unreachable,
                1 => Delivery::ReplyLost,
                _ => Delivery::After(Duration::from_millis(network.random_range(0..20))),
            });
            let attempts = (0..4).map(|number| {
                let (order, start, wants_grant) = (&order, random.random_range(0..150), random.random_bool(0.3));
                async move {
                    tokio::time::sleep(Duration::from_millis(start)).await;
                    serve(order, number, wants_grant).await
                }
            });
            let is_served = join_all(attempts).await.contains(&true);
            tokio::time::sleep(Duration::from_secs(20)).await;
            assert_eq!(order.bills(), u64::from(is_served), "seed {seed}, {:?}", order.limits);
            outcomes[usize::from(is_served)] += 1;
        }
    }
    assert!(outcomes.iter().all(|count| *count > 20), "{outcomes:?}");
}
