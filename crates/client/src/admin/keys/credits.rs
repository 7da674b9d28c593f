//! Adds, voids and reads the prepaid units of keys under policies with `credits`.

use quorate_core::{CreditChange, Credited, KeyCredits};
use quorate_proto::{rpc, v1};

use super::Page;
use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::error::{Error, ErrorKind};

/// Selects the keys of [`Admin::credits_query`], and the detail of each.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CreditsQuery {
    /// The name of the policy.
    pub policy: String,
    /// Lists only balances below this.
    pub below: Option<i64>,
    /// Whether to list each key's lots.
    pub with_lots: bool,
}

impl CreditsQuery {
    /// Creates the query for all balances under `policy`, without lots.
    pub fn new(policy: impl Into<String>) -> Self {
        CreditsQuery { policy: policy.into(), below: None, with_lots: false }
    }
}

impl Admin {
    /// Adds or voids a lot of credits. It is safe to repeat. Clients may serve a
    /// [cached denial](crate::ClientBuilder::remember_denials) for another second.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// use quorate_client::admin::CreditChange;
    /// let added = admin.credits_change("monthly", CreditChange::add("acme", "payment-7", 5_000)).await?;
    /// println!("the balance is {}", added.balance);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if the policy does not exist.
    /// - [`ErrorKind::Invalid`] if it has no `credits`, if the ID was added with other units, or
    ///   if the key has too many lots.
    pub async fn credits_change(&self, policy: &str, change: CreditChange) -> Result<Credited, Error> {
        // The request has no form for an add that is also a partial void.
        if let Some(problem) = change.problem().filter(|_| change.void_units.is_some()) {
            return Err(Error::new(ErrorKind::Invalid, problem));
        }
        let request = v1::CreditsChangeRequest::new(policy, change);
        let answer = self.call(Idempotency::Idempotent, request, rpc::plans::CREDITS_CHANGE).await;
        answer.map(Credited::from)
    }

    /// Returns the cluster's restores, and the last erasure of `key`. It exists for `quorate credits recover`.
    #[doc(hidden)]
    pub async fn credits_recovery(&self, key: Option<v1::NamedKey>) -> Result<v1::CreditsRecoveryResponse, Error> {
        let request = v1::CreditsRecoveryRequest { key };
        self.call(Idempotency::ReadOnly, request, rpc::plans::CREDITS_RECOVERY).await
    }

    /// Returns one key's balance and lots.
    ///
    /// # Errors
    /// Fails like [`credits_change`](Self::credits_change) if the policy has no credits.
    pub async fn credits_get(&self, policy: &str, key: &str) -> Result<KeyCredits, Error> {
        let request = v1::NamedKey { policy: policy.to_owned(), key: key.to_owned() };
        let answer = self.call(Idempotency::ReadOnly, request, rpc::plans::CREDITS_GET).await;
        answer.map(KeyCredits::from)
    }

    /// Returns one page of the balances of the keys that have a debt or a lot, without the lots. With `below`, it lists only
    /// lower balances. `page` is the previous page's [`next`](Page::next).
    ///
    /// # Errors
    /// Same as [`credits_get`](Self::credits_get).
    pub async fn credits_list(
        &self,
        policy: &str,
        below: Option<i64>,
        page: Option<&str>,
    ) -> Result<Page<KeyCredits>, Error> {
        self.credits_query(&CreditsQuery { below, ..CreditsQuery::new(policy) }, page).await
    }

    /// Like [`credits_list`](Self::credits_list), but can also list each key's lots.
    ///
    /// # Errors
    /// Same as [`credits_get`](Self::credits_get).
    pub async fn credits_query(&self, query: &CreditsQuery, page: Option<&str>) -> Result<Page<KeyCredits>, Error> {
        let CreditsQuery { policy, below, with_lots } = query.clone();
        let page_token = page.unwrap_or_default().to_owned();
        let request = v1::CreditsListRequest { policy, below, page_size: 0, page_token, with_lots };
        let answer = self.call(Idempotency::ReadOnly, request, rpc::plans::CREDITS_LIST).await?;
        if with_lots && !answer.has_lots {
            return Err(Error::new(ErrorKind::Protocol, "the node has not listed the lots; check its version"));
        }
        Ok(Page::new(answer.balances.into_iter().map(KeyCredits::from).collect(), answer.next_page_token))
    }

    /// Returns one page of `quorate credits export`.
    #[doc(hidden)]
    pub async fn credits_export(&self, request: v1::CreditsExportRequest) -> Result<v1::CreditsExportResponse, Error> {
        self.call(Idempotency::ReadOnly, request, rpc::plans::CREDITS_EXPORT).await
    }
}
