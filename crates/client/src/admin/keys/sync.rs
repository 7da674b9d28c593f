//! Sets a key's whole subscription, so that the order of a billing system's events does not matter.
//!
//! The revision is read before the subscription. A sync therefore never replaces one that has read a later state.

use quorate_core::{PlanSync, Revision};
use quorate_proto::{rpc, v1};
use rand::TryRng as _;
use rand::rngs::SysRng;

use super::changes::PlanChangeResult;
use super::plans::incomplete;
use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::backoff::Jitter;
use crate::caps;
use crate::error::{Error, ErrorKind};

impl Admin {
    /// Gets a key's revision, calls `read` for its subscription, and syncs that with the revision. If the key's plan was
    /// changed in between, it waits up to a second and starts again. So `read` must ask the billing system each time.
    ///
    /// ```no_run
    /// # use quorate_client::{Error, PlanSync};
    /// # async fn read_subscription(_customer: &str) -> Result<PlanSync, Error> { Ok(PlanSync::new(Some("pro"))) }
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), Error> {
    /// admin.plan_sync_with("acme", || read_subscription("acme")).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns an error of `read` unchanged. Otherwise it fails like [`plan_sync`](Self::plan_sync), but with
    /// [`ErrorKind::StaleRevision`] only after 20 attempts.
    pub async fn plan_sync_with<E: From<Error>, F: Future<Output = Result<PlanSync, E>>>(
        &self,
        key: &str,
        mut read: impl FnMut() -> F,
    ) -> Result<PlanChangeResult, E> {
        let mut jitter = Jitter::seeded(SysRng.try_next_u64().unwrap_or_default());
        let mut failures = 0;
        // A sync whose answer was lost makes the revision of its own resend stale.
        let mut may_have_applied = false;
        loop {
            let revision = self.plan_revision(key).await.map_err(|error| error.charged(may_have_applied))?;
            let state = read().await?;
            let error = match self.plan_sync(key, state.with_revision(revision)).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            failures += 1;
            may_have_applied |= error.may_have_charged();
            if error.kind() != ErrorKind::StaleRevision || failures == caps::SYNC_ATTEMPTS {
                return Err(error.charged(may_have_applied).into());
            }
            tokio::time::sleep(jitter.sync_backoff(failures)).await;
        }
    }

    /// Returns a key's revision, for [`PlanSync::with_revision`]. Get it before reading the subscription.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn plan_revision(&self, key: &str) -> Result<Revision, Error> {
        let request = v1::PlanRevisionRequest { key: key.to_owned() };
        // The reading is logged, so it is retried like a write, but it never changes the subscription.
        let answer = self.call(Idempotency::Idempotent, request, rpc::plans::REVISION).await;
        let answer = answer.map_err(|error| error.charged(false))?;
        answer.revision.parse::<Revision>().map_err(|problem| incomplete().caused_by(problem))
    }

    /// Replaces a key's assignment and its scheduled change together. Without a revision, it always applies. Clients may
    /// serve a [cached denial](crate::ClientBuilder::remember_denials) for another second.
    ///
    /// # Errors
    /// - [`ErrorKind::StaleRevision`] if the revision is out of date.
    /// - [`ErrorKind::NotFound`] if a plan does not exist.
    pub async fn plan_sync(&self, key: &str, sync: PlanSync) -> Result<PlanChangeResult, Error> {
        self.send_sync(v1::PlanSyncRequest::new(key, sync)).await
    }

    /// Returns what [`plan_sync`](Self::plan_sync) would do, and changes nothing.
    ///
    /// # Errors
    /// Same as [`plan_sync`](Self::plan_sync).
    pub async fn plan_sync_preview(&self, key: &str, sync: PlanSync) -> Result<PlanChangeResult, Error> {
        self.send_sync(v1::PlanSyncRequest { dry_run: true, ..v1::PlanSyncRequest::new(key, sync) }).await
    }

    async fn send_sync(&self, request: v1::PlanSyncRequest) -> Result<PlanChangeResult, Error> {
        let idempotency = if request.dry_run { Idempotency::ReadOnly } else { Idempotency::Idempotent };
        PlanChangeResult::from_wire(self.call(idempotency, request, rpc::plans::SYNC).await?)
    }
}
