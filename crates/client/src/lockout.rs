//! [`Lockout`]: limits the guesses at a password, and locks an account after too many wrong ones.

use std::time::Duration;

use crate::{Client, Decision, Error, limit};

/// Attempts that have failed, or are being verified.
const ACCOUNT: &str = "sign-in-account";
const ADDRESS: &str = "sign-in-address";
/// Only passwords that have proved wrong.
const FAILURES: &str = "sign-in-failures";
const DEFAULT_DURATION: Duration = Duration::from_secs(3_600);

/// A sign-in lockout under the policies `sign-in-account`, `sign-in-address` and `sign-in-failures`.
///
/// ```no_run
/// # async fn verify(_: &str, _: &str) -> Option<u64> { None }
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::lockout::{Lockout, SignIn};
/// match Lockout::new(client).attempt("kim", Some("203.0.113.7"), || verify("kim", "secret")).await? {
///     SignIn::Accepted(user) => println!("welcome, {user}"),
///     SignIn::Wrong => println!("401"),
///     SignIn::Denied(denial) => println!("429, retry after {:?}", denial.retry_after),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Lockout {
    client: Client,
    duration: Duration,
}

/// The outcome of an [attempt](Lockout::attempt).
#[derive(Debug)]
#[must_use]
pub enum SignIn<T> {
    /// The password is right.
    Accepted(T),
    /// The password is wrong, or there is no such account.
    Wrong,
    /// A limit has refused the attempt, so the password was not verified.
    Denied(Box<Decision>),
}

impl Lockout {
    /// Creates a lockout of an hour.
    pub fn new(client: Client) -> Lockout {
        Lockout { client, duration: DEFAULT_DURATION }
    }

    /// Sets how long an account stays locked.
    #[must_use]
    pub fn duration(self, duration: Duration) -> Lockout {
        Lockout { duration, ..self }
    }

    /// Calls `verify` unless the account or the address is over its limit. It returns `None` for a wrong password.
    ///
    /// Pass the name under which your database has the `account`, or each spelling gets its own guesses. Attempts count
    /// from before `verify`, so parallel guesses cannot exceed the limit.
    ///
    /// # Errors
    /// Fails if the cluster gives no decision on the attempt. After `verify`, an outage is only logged: the attempt then
    /// counts until its window has passed.
    pub async fn attempt<T, F: Future<Output = Option<T>>>(
        &self,
        account: &str,
        address: Option<&str>,
        verify: impl FnOnce() -> F,
    ) -> Result<SignIn<T>, Error> {
        let account = &account[..account.floor_char_boundary(quorate_core::caps::KEY_BYTES)];
        let limits = [limit(ACCOUNT, account)].into_iter().chain(address.map(|address| limit(ADDRESS, address)));
        let decision = self.client.check_all(limits).refund_if_late().await?;
        if !decision.allowed {
            return Ok(SignIn::Denied(Box::new(decision)));
        }
        let (outcome, recorded) = match verify().await {
            Some(user) => (SignIn::Accepted(user), self.client.refund(decision).await.map(drop)),
            None => (SignIn::Wrong, self.record_failure(account).await),
        };
        match recorded {
            Err(error) if !error.kind().is_unavailable() => Err(error),
            Err(error) => {
                tracing::warn!(%error, "cannot record the outcome of a sign-in");
                Ok(outcome)
            }
            Ok(()) => Ok(outcome),
        }
    }

    async fn record_failure(&self, account: &str) -> Result<(), Error> {
        let counted = self.client.check(FAILURES, account).await?;
        if counted.limits.iter().any(|limit| limit.remaining == 0 && !limit.shadow) {
            self.client.block(ACCOUNT, account, self.duration).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;
    use crate::testing::FakeCluster;

    #[tokio::test(start_paused = true)]
    async fn only_wrong_passwords_lock_an_account() {
        let policy =
            |name, limit| format!("{{ name = '{name}', algorithm = 'sliding_log', limit = {limit}, window = '15m' }}");
        let policies = format!("policy = [{}, {}, {}]", policy(ACCOUNT, 5), policy(ADDRESS, 100), policy(FAILURES, 5));
        let lockout = Lockout::new(FakeCluster::from_toml(&policies).unwrap().connect().await.unwrap());
        let attempt = async |account: &str, is_right: bool| {
            let verify = || async move {
                tokio::time::sleep(Duration::from_millis(100)).await;
                is_right.then_some(())
            };
            lockout.attempt(account, Some("203.0.113.7"), verify).await.unwrap()
        };
        for _ in 0..20 {
            assert!(matches!(attempt("kim", true).await, SignIn::Accepted(())));
        }
        let guesses = join_all((0..50).map(|_| attempt("kim", false))).await;
        assert_eq!(guesses.iter().filter(|it| matches!(it, SignIn::Wrong)).count(), 5);
        let SignIn::Denied(denial) = attempt("kim", true).await else { panic!("the account is not locked") };
        assert!(denial.retry_after > Some(Duration::from_secs(3_500)), "{denial:?}");
        assert!(matches!(attempt(&"é".repeat(1_000), true).await, SignIn::Accepted(())));
    }
}
