//! Assigns keys to plans, and lists plans and their keys. Plans themselves are applied with the policies.

use std::collections::BTreeMap;

use quorate_core::{Assignment, Override, PlanChange, Subscription};
use quorate_proto::{convert, rpc, v1};

use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::admin::policies::malformed;
use crate::error::{Error, ErrorKind};

/// A plan, with the number of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The plan's name.
    pub name: String,
    /// The numbers under each policy that the plan names, by the policy's name.
    pub limits: BTreeMap<String, Override>,
    /// The number of assigned keys. Shortly after a split, some are counted twice.
    pub keys: u64,
    /// The number of keys that are scheduled to get the plan.
    pub scheduled_keys: u64,
}

/// One page of a listing, in no meaningful order. A key that exists throughout the listing is on exactly one page, also
/// across a failover or a split.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<T> {
    /// The items. There may be few or none even if more pages follow.
    pub items: Vec<T>,
    /// The token of the next page, or `None` if this is the last.
    pub next: Option<String>,
    /// In a listing of usage, the number of windows that this page leaves out because they are closing.
    pub closing: u64,
    /// In a listing of usage, whether the cluster was restored from a backup, so that any page may have incomplete totals.
    pub is_restored: bool,
}

impl<T> Page<T> {
    pub(super) fn new(items: Vec<T>, next_page_token: String) -> Page<T> {
        Page { items, closing: 0, is_restored: false, next: Some(next_page_token).filter(|token| !token.is_empty()) }
    }
}

impl Admin {
    /// Assigns a key to a plan, and returns its previous assignment. The key keeps its usage. A token bucket whose
    /// capacity grows also gets the difference, so that an upgrade helps at once.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// use quorate_client::Assignment;
    /// admin.plan_assign(Assignment::new("acme", "pro").with_anchor(Some("2026-03-15T10:22:00Z".parse()?))).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the plan does not exist.
    pub async fn plan_assign(&self, assignment: Assignment) -> Result<Option<Assignment>, Error> {
        Ok(self.plan_change(PlanChange::assign(assignment)).await?.previous.assignment)
    }

    /// Returns the plans, in the order of their names.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn plan_list(&self) -> Result<Vec<Plan>, Error> {
        let answer = self.call(Idempotency::ReadOnly, v1::PlanListRequest {}, rpc::plans::LIST).await;
        let limit = |(policy, numbers)| Ok((policy, convert::numbers_from_wire(numbers).map_err(|it| malformed(&it))?));
        let plan = |v1::Plan { name, limits, keys, scheduled_keys }| {
            Ok(Plan {
                name,
                limits: limits.into_iter().map(limit).collect::<Result<_, Error>>()?,
                keys,
                scheduled_keys,
            })
        };
        answer?.plans.into_iter().map(plan).collect()
    }

    /// Returns one page of the keys that have a plan or are scheduled to get it, of one plan or of all. `page` is the
    /// previous page's [`next`](Page::next).
    ///
    /// # Errors
    /// Same as [`plan_assign`](Self::plan_assign).
    pub async fn plan_subscriptions(
        &self,
        plan: Option<&str>,
        page: Option<&str>,
    ) -> Result<Page<Subscription>, Error> {
        let [plan, page_token] = [plan, page].map(|text| text.unwrap_or_default().to_owned());
        let request = v1::PlanMembersRequest { plan, page_token, page_size: 0, with_scheduled: true };
        let answer = self.call(Idempotency::ReadOnly, request, rpc::plans::MEMBERS).await?;
        let all = answer.subscriptions.into_iter().chain(answer.assignments.into_iter().map(Into::into));
        let items = all.map(|wire| convert::subscription_from_wire(&wire).map_err(|it| malformed(&it)));
        Ok(Page::new(items.collect::<Result<_, _>>()?, answer.next_page_token))
    }
}

pub(super) fn incomplete() -> Error {
    Error::new(ErrorKind::Protocol, "the node's response about plans is incomplete; check its version")
}

pub(super) fn from_wire(wire: &v1::Assignment) -> Result<Assignment, Error> {
    convert::assignment_from_wire(wire).map_err(|problem| malformed(&problem))
}
