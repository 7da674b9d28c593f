//! The table of routes, and the call that each route's body describes.

use std::time::Duration;

use quorate_client::{Amounts, CheckSpec, Client, Decision, Error, Limit, limit};
use quorate_core::caps::{KEY_BYTES, LIMITS_PER_CHECK, POLICY_NAME_BYTES, POLICY_NAME_PUNCTUATION, UNITS};
use quorate_core::{Floor, LimitOptions, Micros};

use super::billing::{BillingCall, routes as billing};
use super::caps;
use super::json::{Member, Members};
use super::problem::Problem;
use super::request::{Headers, RequestId};

/// A path that accepts `POST` with a JSON object.
pub(super) struct Route {
    pub(super) path: &'static str,
    /// Whether a batch may call it. A route that opens a connection, or can have a large answer, is not batched.
    pub(super) is_batched: bool,
    /// The members that the object may have.
    pub(super) members: &'static [&'static str],
    pub(super) decode: fn(&mut Members) -> Result<Call, Problem>,
}

/// Lists the members of one limit, followed by `$more`.
macro_rules! limit_members {
    ($($more:literal),*) => {
        &["policy", "key", "cost", "limit", "window_ms", "leave", $($more),*]
    };
}

const CHECK_MEMBERS: &[&str] =
    limit_members!["limits", "max_delay_ms", "refundable", "request_id", "request_ttl_ms", "retry"];

pub(super) const ROUTES: &[Route] = &[
    Route {
        path: "/v1/check",
        is_batched: true,
        members: CHECK_MEMBERS,
        decode: |body| {
            let is_refundable = body.optional("refundable").map(Member::bool).transpose()?.unwrap_or_default();
            decide(body, if is_refundable { Kind::Refundable } else { Kind::Check })
        },
    },
    Route {
        path: "/v1/peek",
        is_batched: true,
        members: limit_members!["limits", "max_delay_ms"],
        decode: |body| decide(body, Kind::Peek),
    },
    Route { path: "/v1/refund", is_batched: true, members: &["handle", "check"], decode: refund },
    Route {
        path: "/v1/reserve",
        is_batched: true,
        members: limit_members!["fixed", "limits", "ttl_ms", "request_id", "request_ttl_ms", "retry"],
        decode: |body| {
            let ttl = body.number("ttl_ms", 1..=caps::RESERVATION_MS)?.map(Duration::from_millis);
            decide(body, Kind::Reserve { ttl })
        },
    },
    Route { path: "/v1/settle", is_batched: true, members: &["handle", "actual"], decode: settle },
    Route {
        path: "/v1/adjust",
        is_batched: true,
        members: &["policy", "key", "units", "window_ms", "request_id", "request_ttl_ms", "retry"],
        decode: adjust,
    },
    Route {
        path: "/v1/block",
        is_batched: true,
        members: &["policy", "key", "duration_ms"],
        decode: |body| {
            let (policy, key) = policy_and_key(body)?;
            let duration = Duration::from_millis(body.required("duration_ms")?.integer(0..=caps::WINDOW_MS)?);
            Ok(Call::Block { policy, key, duration })
        },
    },
    Route {
        path: "/v1/reset",
        is_batched: true,
        members: &["policy", "key"],
        decode: |body| policy_and_key(body).map(|(policy, key)| Call::Reset { policy, key }),
    },
    Route {
        path: "/v1/permits/take",
        is_batched: true,
        members: limit_members!["limits", "max_delay_ms", "request_id", "request_ttl_ms", "retry"],
        decode: |body| decide(body, Kind::Permit),
    },
    Route {
        path: "/v1/permits/renew",
        is_batched: true,
        members: &["handle"],
        decode: |body| handle(body).map(Call::Renew),
    },
    Route {
        path: "/v1/permits/release",
        is_batched: true,
        members: &["handle"],
        decode: |body| handle(body).map(Call::Release),
    },
    billing::ASSIGN,
    billing::UNASSIGN,
    billing::UNSCHEDULE,
    billing::REVISION,
    billing::SYNC,
    billing::LIST_PLANS,
    billing::LIST_MEMBERS,
    billing::SET_OVERRIDE,
    billing::REMOVE_OVERRIDE,
    billing::LIST_OVERRIDES,
    billing::LIST_USAGE,
    billing::GET_USAGE,
    billing::UNBLOCK,
    billing::EXPLAIN,
    billing::ERASE,
    billing::ADD_CREDITS,
    billing::VOID_CREDITS,
    billing::GET_CREDITS,
    billing::LIST_CREDITS,
];

/// The members that describe one limit, in the body itself or in an element of `limits`.
pub(super) const LIMIT_MEMBERS: &[&str] = limit_members![];
/// The same for a reservation.
pub(super) const RESERVED_MEMBERS: &[&str] = limit_members!["fixed"];

/// A decoded request body. The strings of `Refund`, `Renew` and `Release` are handles.
#[derive(Debug)]
pub(super) enum Call {
    Decide(Check),
    Refund(String),
    RefundCheck(Box<(Check, RequestId)>),
    Settle { handle: String, actual: Amounts },
    Adjust { policy: String, key: String, units: i64, window: Option<Duration> },
    Reset { policy: String, key: String },
    Block { policy: String, key: String, duration: Duration },
    Renew(String),
    Release(String),
    Billing(Box<BillingCall>),
}

/// A call that results in a decision.
#[derive(Debug)]
pub(super) struct Check {
    pub(super) kind: Kind,
    max_delay: Option<Duration>,
    limits: Vec<OwnedLimit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Check,
    Peek,
    /// A check that returns a handle for its refund.
    Refundable,
    Reserve {
        ttl: Option<Duration>,
    },
    Permit,
}

#[derive(Debug)]
struct OwnedLimit {
    policy: String,
    key: String,
    cost: u64,
    options: LimitOptions,
}

impl Route {
    /// Returns the routes that a batch may call.
    pub(super) fn batched() -> impl Iterator<Item = &'static Route> {
        ROUTES.iter().filter(|route| route.is_batched)
    }

    pub(super) fn decode(&self, body: &[u8]) -> Result<(Call, Option<RequestId>), Problem> {
        self.decode_members(Members::parse(body, self.members)?)
    }

    /// Returns the route's name in a batch.
    pub(super) fn name(&self) -> &'static str {
        &self.path["/v1/".len()..]
    }

    pub(super) fn decode_members(&self, mut members: Members) -> Result<(Call, Option<RequestId>), Problem> {
        Ok(((self.decode)(&mut members)?, RequestId::decode(&mut members)?))
    }
}

impl Check {
    pub(super) fn policies(&self) -> impl Iterator<Item = &str> {
        self.limits.iter().map(|one| one.policy.as_str())
    }

    /// Decides a check or a peek through `client`. A check with an ID has the client's default deadline for those.
    pub(super) async fn send(
        &self,
        client: &Client,
        headers: &Headers,
        deadline: Duration,
    ) -> Option<Result<Decision, Error>> {
        if self.kind == Kind::Peek {
            return client.check_many([self.spec()]).deadline(deadline).await.pop();
        }
        let check = client.check_all(self.limits.iter().map(OwnedLimit::borrowed));
        let check = if headers.refunds_if_late { check.refund_if_late() } else { check };
        let check = match headers.identity() {
            Some(id) => check.request_id(id),
            None => check.deadline(deadline),
        };
        Some(self.max_delay.into_iter().fold(check, quorate_client::Check::max_delay).await)
    }

    pub(super) fn spec(&self) -> CheckSpec<'_> {
        let spec: CheckSpec<'_> = self.limits.iter().map(OwnedLimit::borrowed).collect();
        let spec = self.max_delay.into_iter().fold(spec, CheckSpec::max_delay);
        if self.kind == Kind::Peek { spec.peek() } else { spec }
    }
}

impl OwnedLimit {
    fn decode(members: &mut Members) -> Result<OwnedLimit, Problem> {
        let (policy, key) = policy_and_key(members)?;
        let cost = members.number("cost", 0..=UNITS)?.unwrap_or(1);
        let options = LimitOptions {
            limit: members.number("limit", 0..=UNITS)?,
            window: window(members)?.map(|window| Micros(window.as_micros() as i64)),
            floor: members.optional("leave").map(floor).transpose()?.unwrap_or_default(),
            is_fixed: members.optional("fixed").map(Member::bool).transpose()?.unwrap_or_default(),
        };
        Ok(OwnedLimit { policy, key, cost, options })
    }

    fn borrowed(&self) -> Limit<'_> {
        limit(&self.policy, &self.key).cost(self.cost).with_options(self.options)
    }
}

fn refund(body: &mut Members) -> Result<Call, Problem> {
    let Some(check) = body.optional("check") else { return handle(body).map(Call::Refund) };
    if body.optional("handle").is_some() {
        return Err(Problem::malformed("the refund has both `handle` and `check`; send one of them"));
    }
    let mut check = check.object(CHECK_MEMBERS)?;
    if check.optional("refundable").map(Member::bool).transpose()? == Some(true) {
        return Err(Problem::malformed(
            "a `refundable` check is refunded by its `handle`; repeat the check to get that",
        ));
    }
    let request =
        RequestId::decode(&mut check)?.ok_or_else(|| Problem::malformed("the member `check.request_id` is missing"))?;
    Ok(Call::RefundCheck(Box::new((decode_check(&mut check, Kind::Check)?, request))))
}

fn decide(body: &mut Members, kind: Kind) -> Result<Call, Problem> {
    decode_check(body, kind).map(Call::Decide)
}

fn decode_check(body: &mut Members, kind: Kind) -> Result<Check, Problem> {
    let max_delay = body.number("max_delay_ms", 0..=caps::DELAY_MS)?.map(Duration::from_millis);
    let limits = match body.optional("limits") {
        None => vec![OwnedLimit::decode(body)?],
        Some(limits) => {
            let members = if matches!(kind, Kind::Reserve { .. }) { RESERVED_MEMBERS } else { LIMIT_MEMBERS };
            if let Some(name) = members.iter().find(|name| body.optional(name).is_some()) {
                let text = format!("`{name}` cannot stand beside `limits`; put it into the elements of `limits`");
                return Err(Problem::malformed(text));
            }
            let decode = |element: Member| OwnedLimit::decode(&mut element.object(members)?);
            limits.array(LIMITS_PER_CHECK)?.map(decode).collect::<Result<_, _>>()?
        }
    };
    Ok(Check { kind, max_delay, limits })
}

fn settle(body: &mut Members) -> Result<Call, Problem> {
    let (handle, actual) = (handle(body)?, body.required("actual")?);
    if actual.is_object() {
        let amounts =
            actual.entries(LIMITS_PER_CHECK)?.map(|(policy, amount)| Ok((policy, amount.integer(0..=UNITS)?)));
        return Ok(Call::Settle { handle, actual: Amounts::named(amounts.collect::<Result<Vec<_>, Problem>>()?) });
    }
    let amounts = if actual.is_array() { actual.array(LIMITS_PER_CHECK)?.collect() } else { vec![actual] };
    let actual = amounts.into_iter().map(|amount| amount.integer(0..=UNITS)).collect::<Result<Vec<_>, _>>()?;
    Ok(Call::Settle { handle, actual: Amounts::list(&actual) })
}

fn adjust(body: &mut Members) -> Result<Call, Problem> {
    let (policy, key) = policy_and_key(body)?;
    let units = body.required("units")?.integer(-UNITS.cast_signed()..=UNITS.cast_signed())?;
    Ok(Call::Adjust { policy, key, units, window: window(body)? })
}

fn floor(member: Member) -> Result<Floor, Problem> {
    if member.is_text() {
        return member.parsed(str::parse);
    }
    let invalid = |_| {
        Problem::malformed(format!("`leave` must be an integer from 0 to {UNITS}, or a percentage such as \"30%\""))
    };
    member.integer(0..=UNITS).map(Floor::from).map_err(invalid)
}

fn window(members: &mut Members) -> Result<Option<Duration>, Problem> {
    Ok(members.number("window_ms", 1..=caps::WINDOW_MS)?.map(Duration::from_millis))
}

pub(super) fn policy_and_key(members: &mut Members) -> Result<(String, String), Problem> {
    let policy = members.required("policy")?.word(POLICY_NAME_BYTES, POLICY_NAME_PUNCTUATION)?;
    Ok((policy, members.required("key")?.text(KEY_BYTES)?))
}

fn handle(body: &mut Members) -> Result<String, Problem> {
    body.required("handle")?.word(caps::HANDLE_BYTES, "-_")
}
