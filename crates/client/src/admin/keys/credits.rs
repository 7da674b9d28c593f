//! Adds, voids and reads the prepaid units of keys under policies with `credits`.

use quorate_core::{CreditChange, Credited, KeyCredits};
use quorate_proto::convert::keys::KEYS_PER_CALL;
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
        let answer = self.call(Idempotency::Idempotent, to_wire(policy, change)?, rpc::plans::CREDITS_CHANGE).await;
        answer.map(Credited::from)
    }

    /// Like [`credits_change`](Self::credits_change), for any number of lots. The results are in the same order. One that is
    /// an error is a refusal of that change alone, as of an ID that was added with other units.
    ///
    /// # Errors
    /// Same as [`credits_change`](Self::credits_change). Some of the changes may be made, and the call is safe to repeat.
    pub async fn credits_change_all(
        &self,
        policy: &str,
        changes: impl IntoIterator<Item = CreditChange>,
    ) -> Result<Vec<Result<Credited, Error>>, Error> {
        let changes: Vec<_> = changes.into_iter().map(|change| to_wire("", change)).collect::<Result<_, _>>()?;
        let mut results = Vec::with_capacity(changes.len());
        for chunk in changes.chunks(KEYS_PER_CALL) {
            let request = v1::CreditsChangeAllRequest { policy: policy.to_owned(), changes: chunk.to_vec() };
            let answer = self.call(Idempotency::Idempotent, request, rpc::plans::CREDITS_CHANGE_ALL).await;
            let answer = answer.map_err(|error| if results.is_empty() { error } else { error.charged(true) })?;
            if answer.results.len() != chunk.len() {
                return Err(
                    Error::new(ErrorKind::Protocol, "the node's response about credits is incomplete").charged(true)
                );
            }
            results.extend(answer.results.into_iter().map(result_from_wire));
        }
        Ok(results)
    }

    /// Returns the cluster's restores, and the wallets of the first `keys`. It exists for `quorate credits recover`.
    #[doc(hidden)]
    pub async fn credits_recovery(
        &self,
        policy: &str,
        keys: Vec<String>,
    ) -> Result<v1::CreditsRecoveryResponse, Error> {
        let request = v1::CreditsRecoveryRequest { key: None, policy: policy.to_owned(), keys };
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

fn to_wire(policy: &str, change: CreditChange) -> Result<v1::CreditsChangeRequest, Error> {
    // The request has no form for an add that is also a partial void.
    match change.problem().filter(|_| change.void_units.is_some()) {
        Some(problem) => Err(Error::new(ErrorKind::Invalid, problem)),
        None => Ok(v1::CreditsChangeRequest::new(policy, change)),
    }
}

fn result_from_wire(result: v1::CreditsResult) -> Result<Credited, Error> {
    result.credited.map(Credited::from).ok_or_else(|| {
        let refusal = result.refusal.unwrap_or_default();
        let is_full = refusal.code() == v1::ErrorCode::TableFull;
        Error::new(if is_full { ErrorKind::TableFull } else { ErrorKind::Invalid }, refusal.message)
    })
}
