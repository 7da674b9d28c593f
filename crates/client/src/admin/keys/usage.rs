//! Reads the usage that policies with `record_usage` have recorded.

use quorate_core::{Portion, Stamp};
use quorate_proto::v1::portion::Amount;
use quorate_proto::{rpc, v1};

use super::Page;
use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::error::Error;

/// The windows that [`Admin::usage_list`] returns.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UsageQuery {
    /// The name of the policy.
    pub policy: String,
    /// Whether to list the ended windows, and not the running ones.
    pub ended: bool,
    /// The least usage to list. A share of the limit may exceed 100%, and matches no unlimited key.
    pub over: Option<Portion>,
    /// The only plan to list.
    pub plan: Option<String>,
}

impl UsageQuery {
    /// Creates the query for all running windows of `policy` that have usage.
    pub fn new(policy: impl Into<String>) -> Self {
        UsageQuery { policy: policy.into(), ended: false, over: None, plan: None }
    }

    fn to_wire(&self, page: Option<&str>) -> v1::UsageListRequest {
        let amount = match self.over {
            Some(Portion::Units(units)) => Some(Amount::Units(units)),
            Some(Portion::Ppm(ppm)) => Some(Amount::Ppm(ppm)),
            _ => None,
        };
        v1::UsageListRequest {
            policy: self.policy.clone(),
            ended: self.ended,
            over: Some(v1::Portion { amount }),
            plan: self.plan.clone().unwrap_or_default(),
            page_size: 0,
            page_token: page.unwrap_or_default().to_owned(),
        }
    }
}

/// The usage of one key in one window.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyUsage {
    /// The key.
    pub key: String,
    /// The key's plan, if it names the policy. For an ended window, that at its end.
    pub plan: Option<String>,
    /// The start of the window.
    pub start: Stamp,
    /// The end of the window, which is not part of it.
    pub end: Stamp,
    /// The units that count, even past the limit.
    pub used: u64,
    /// The part of `used` that has come from credits, or is owed. It is `None` if it is 0 and the policy has no `credits`.
    pub from_credits: Option<u64>,
    /// The part of `from_credits` that no lot has paid yet. It falls when one does, even in a final total. It is `None` if
    /// `from_credits` is.
    pub owed: Option<u64>,
    /// The key's limit, or `None` if it is unlimited. For an ended window, that at its end.
    pub limit: Option<u64>,
    /// Whether the window has ended and its total is final.
    pub ended: bool,
    /// Whether the window's time is over, but its policy's `final_after` is not. Only [`Admin::usage_get`] returns such windows.
    pub closing: bool,
    /// Whether the cluster was restored from a backup that may lack some of the window's usage.
    pub incomplete: bool,
}

impl KeyUsage {
    fn from_wire(wire: v1::WindowUsage) -> KeyUsage {
        KeyUsage {
            key: wire.key,
            plan: Some(wire.plan).filter(|plan| !plan.is_empty()),
            start: Stamp(wire.start_us),
            end: Stamp(wire.end_us),
            used: wire.used,
            from_credits: wire.from_credits,
            owed: wire.owed,
            limit: wire.limit,
            ended: wire.ended,
            closing: wire.closing,
            incomplete: wire.incomplete,
        }
    }
}

impl Admin {
    /// Returns one page of usage. `page` is the previous page's [`next`](Page::next). All windows of a key are on one
    /// page.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// let (mut query, mut next) = (quorate_client::admin::UsageQuery::new("monthly"), None);
    /// query.ended = true;
    /// loop {
    ///     let page = admin.usage_list(&query, next.as_deref()).await?;
    ///     page.items.iter().for_each(|row| println!("{} used {}", row.key, row.used));
    ///     next = page.next;
    ///     if next.is_none() {
    ///         break;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the policy does not exist.
    /// - [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if it does not record usage.
    pub async fn usage_list(&self, query: &UsageQuery, page: Option<&str>) -> Result<Page<KeyUsage>, Error> {
        let request = query.to_wire(page);
        let answer = self.call(Idempotency::ReadOnly, request, rpc::plans::USAGE_LIST).await?;
        let items = answer.usage.into_iter().map(KeyUsage::from_wire).collect();
        Ok(Page { closing: answer.closing, is_restored: answer.restored, ..Page::new(items, answer.next_page_token) })
    }

    /// Returns one key's ended and closing windows, oldest first, and then its running one.
    ///
    /// # Errors
    /// Same as [`usage_list`](Self::usage_list).
    pub async fn usage_get(&self, policy: &str, key: &str) -> Result<Vec<KeyUsage>, Error> {
        let request = v1::NamedKey { policy: policy.to_owned(), key: key.to_owned() };
        let answer = self.call(Idempotency::ReadOnly, request, rpc::plans::USAGE_GET).await?;
        Ok(answer.usage.into_iter().map(KeyUsage::from_wire).collect())
    }
}
