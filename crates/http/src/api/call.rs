//! [`Route`], and the call that a route's body describes.

use std::time::Duration;

use quorate_client::{Amounts, CheckSpec, Client, Decision, Error, Limit, limit};
use quorate_core::caps::UNITS;
use quorate_core::{Floor, LimitOptions, Micros};

use super::attempt;
use super::billing::BillingCall;
use super::json::{Member, Members};
use super::problem::Problem;
use super::request::{Headers, RequestId};
use super::schema::{Operation, Schema};

/// A path that accepts `POST` with a JSON object.
pub(super) struct Route {
    pub(super) path: &'static str,
    /// Whether a batch may call it. A route that opens a connection, or can have a large answer, is not batched.
    pub(super) is_batched: bool,
    #[cfg_attr(not(test), expect(dead_code, reason = "only the generator of the document reads it"))]
    pub(super) operation: Operation,
    pub(super) body: Schema,
    pub(super) decode: fn(&mut Members) -> Result<Call, Problem>,
}

/// A decoded request body. The strings of `Refund`, `Renew` and `Release` are handles.
#[derive(Debug)]
pub(super) enum Call {
    Decide(Check),
    Refund(String),
    RefundCheck(Box<(Check, RequestId)>),
    GiveUp(Box<(Check, quorate_client::RequestId)>),
    Settle { handle: String, actual: Amounts },
    Adjust { policy: String, key: String, units: i64, window: Option<Duration> },
    Reset { policy: String, key: String, force: bool },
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
    pub(super) fn decode(&self, body: &[u8]) -> Result<(Call, Option<RequestId>), Problem> {
        self.decode_members(Members::parse(body, self.body.fields())?)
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
        deadline: Option<Duration>,
    ) -> Option<Result<Decision, Error>> {
        if self.kind == Kind::Peek {
            let peek = client.check_many([self.spec()]);
            return deadline.into_iter().fold(peek, quorate_client::CheckMany::deadline).await.pop();
        }
        let check = client.check_all(self.limits.iter().map(OwnedLimit::borrowed));
        let check = if headers.refunds_if_late { check.refund_if_late() } else { check };
        let check = match headers.identity() {
            Some(id) => check.request_id(id),
            None => deadline.into_iter().fold(check, quorate_client::Check::deadline),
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
        let cost = members.number("cost")?.unwrap_or(1);
        let options = LimitOptions {
            limit: members.number("limit")?,
            window: members.millis("window_ms")?.map(|window| Micros(window.as_micros() as i64)),
            floor: members.optional("leave").map(floor).transpose()?.unwrap_or_default(),
            is_fixed: members.flag("fixed")?,
        };
        Ok(OwnedLimit { policy, key, cost, options })
    }

    fn borrowed(&self) -> Limit<'_> {
        limit(&self.policy, &self.key).cost(self.cost).with_options(self.options)
    }
}

pub(super) fn refund(body: &mut Members) -> Result<Call, Problem> {
    let Some(check) = body.optional("check") else { return body.text("handle").map(Call::Refund) };
    if body.optional("handle").is_some() {
        return Err(Problem::malformed("the refund has both `handle` and `check`; send one of them"));
    }
    let mut check = check.object()?;
    if check.flag("refundable")? {
        return Err(Problem::malformed(
            "a `refundable` check is refunded by its `handle`; repeat the check to get that",
        ));
    }
    let request =
        RequestId::decode(&mut check)?.ok_or_else(|| Problem::malformed("the member `check.request_id` is missing"))?;
    Ok(Call::RefundCheck(Box::new((decode_check(&mut check, Kind::Check)?, request))))
}

pub(super) fn give_up(body: &mut Members) -> Result<Call, Problem> {
    let attempt = body.required("attempt")?.parsed(attempt::numbered)?;
    let (mut call, kind_of): (_, fn(&mut Members) -> _) = match (body.optional("check"), body.optional("reserve")) {
        (Some(check), None) => (check.object()?, check_kind),
        (None, Some(reservation)) => (reservation.object()?, reservation_kind),
        _ => return Err(Problem::malformed("the give-up needs either `check` or `reserve`")),
    };
    let request = RequestId::decode(&mut call)?;
    let request = request.ok_or_else(|| Problem::malformed("the call that is given up has no `request_id`"))?;
    let kind = kind_of(&mut call)?;
    Ok(Call::GiveUp(Box::new((decode_check(&mut call, kind)?, request.identity().on_behalf(Some(attempt))))))
}

pub(super) fn check_kind(body: &mut Members) -> Result<Kind, Problem> {
    Ok(if body.flag("refundable")? { Kind::Refundable } else { Kind::Check })
}

pub(super) fn reservation_kind(body: &mut Members) -> Result<Kind, Problem> {
    Ok(Kind::Reserve { ttl: body.millis("ttl_ms")? })
}

pub(super) fn decide(body: &mut Members, kind: Kind) -> Result<Call, Problem> {
    decode_check(body, kind).map(Call::Decide)
}

fn decode_check(body: &mut Members, kind: Kind) -> Result<Check, Problem> {
    let max_delay = body.millis("max_delay_ms")?;
    let limits = match body.optional("limits") {
        None => vec![OwnedLimit::decode(body)?],
        Some(limits) => {
            if let Some(name) =
                limits.fields().iter().map(|field| field.name).find(|name| body.optional(name).is_some())
            {
                let text = format!("`{name}` cannot stand beside `limits`; put it into the elements of `limits`");
                return Err(Problem::malformed(text));
            }
            let decode = |element: Member| OwnedLimit::decode(&mut element.object()?);
            limits.array()?.map(decode).collect::<Result<_, _>>()?
        }
    };
    Ok(Check { kind, max_delay, limits })
}

pub(super) fn settle(body: &mut Members) -> Result<Call, Problem> {
    let (handle, actual) = (body.text("handle")?, body.required("actual")?);
    if actual.is_object() {
        let amounts = actual.entries()?.map(|(policy, amount)| Ok((policy, amount.integer::<u64>()?)));
        return Ok(Call::Settle { handle, actual: Amounts::named(amounts.collect::<Result<Vec<_>, Problem>>()?) });
    }
    let amounts = if actual.is_array() { actual.array()?.collect() } else { vec![actual] };
    let actual = amounts.into_iter().map(Member::integer).collect::<Result<Vec<u64>, _>>()?;
    Ok(Call::Settle { handle, actual: Amounts::list(&actual) })
}

fn floor(member: Member) -> Result<Floor, Problem> {
    if member.is_text() {
        return member.parsed(str::parse);
    }
    let invalid = |_| {
        Problem::malformed(format!("`leave` must be an integer from 0 to {UNITS}, or a percentage such as \"30%\""))
    };
    member.integer::<u64>().map(Floor::from).map_err(invalid)
}

pub(super) fn policy_and_key(members: &mut Members) -> Result<(String, String), Problem> {
    Ok((members.text("policy")?, members.text("key")?))
}
