//! [`Cluster`]: the ways to reach the cluster as a caller. A token of `None` stands for an anonymous caller.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_client::admin::{Admin, ClusterPin};
use quorate_client::limits::{Action, Limits};
use quorate_client::{Client, ClientBuilder, address};

use super::caps;
use super::options::{Options, SetupError};
use super::problem::{Code, Problem};

/// Returns whether a caller may perform an action on a policy. The rights of a token never change.
pub(super) type Rights = Box<dyn Fn(Action, &str) -> bool + Send + Sync>;

pub(super) trait Cluster: Send + Sync {
    /// Returns the unary calls. All callers share their connections.
    fn limits(&self, token: Option<&str>) -> Result<Limits, Problem>;

    /// Returns the calls about plans, overrides and usage. Each opens a connection.
    fn admin(&self, token: Option<&str>) -> Result<Admin, Problem>;

    /// Asks one node whether it accepts the caller.
    fn verify<'a>(&'a self, token: Option<&'a str>) -> BoxFuture<'a, Result<Rights, Problem>>;

    /// Creates a batching client, which opens connections of its own.
    fn connect(&self, token: Option<&str>) -> Result<Client, Problem>;
}

/// A real cluster.
pub(super) struct Remote {
    builder: ClientBuilder,
    limits: Limits,
    admin: Admin,
    may_send_tokens: bool,
}

impl Remote {
    pub(super) fn new(options: &Options) -> Result<Remote, SetupError> {
        if options.trust.as_ref().is_some_and(|tls| tls.certificate().is_some()) {
            return Err(SetupError::ClientCertificate);
        }
        let builder = Client::builder()
            .endpoints(&options.endpoints)
            .allow_plaintext_token(options.allow_plaintext_token)
            .without_policy_file();
        let builder = options.deadline.into_iter().fold(builder, ClientBuilder::deadline);
        let builder = options.trust.clone().into_iter().fold(builder, ClientBuilder::tls);
        let builder = options.host.clone().into_iter().fold(builder, |builder, host| builder.local_node(host));
        let has_tls = options.trust.is_some() || options.endpoints.iter().any(|list| address::is_https(list));
        let admin = Admin::new(&options.endpoints)?.allow_plaintext_token(options.allow_plaintext_token);
        let admin = options.trust.clone().into_iter().fold(admin, Admin::tls);
        Ok(Remote {
            limits: builder.limits()?,
            admin,
            builder,
            may_send_tokens: has_tls || options.allow_plaintext_token,
        })
    }
}

impl Cluster for Remote {
    fn limits(&self, token: Option<&str>) -> Result<Limits, Problem> {
        match token {
            None => Ok(self.limits.clone()),
            Some(token) if self.may_send_tokens => Ok(self.limits.clone().with_token(token)),
            // Dropping the token instead would give its holder every right, and hide that nothing is protected.
            Some(_) => Err(Problem::new(
                Code::Unauthenticated,
                "cannot verify the token, because this server reaches the cluster without TLS; send no Authorization \
                 header, or give the cluster certificates and any gateway QUORATE_TLS_CA",
            )),
        }
    }

    fn admin(&self, token: Option<&str>) -> Result<Admin, Problem> {
        // A shared pin would outlast a restore.
        Ok(token.into_iter().fold(self.admin.clone().within(&ClusterPin::default()), Admin::token))
    }

    fn verify<'a>(&'a self, token: Option<&'a str>) -> BoxFuture<'a, Result<Rights, Problem>> {
        async move {
            let principal = self.limits(token)?.deadline(caps::VERIFY_TIMEOUT).authenticate().await?;
            let rights: Rights = Box::new(move |action, policy| principal.may(action, policy));
            Ok(rights)
        }
        .boxed()
    }

    fn connect(&self, token: Option<&str>) -> Result<Client, Problem> {
        Ok(token.into_iter().fold(self.builder.clone(), ClientBuilder::token).connect_lazily()?)
    }
}
