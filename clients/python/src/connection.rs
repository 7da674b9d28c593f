//! [`Connection`]: the Rust client of each process that uses it, and its calls.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::prelude::*;
use quorate_client::admin::Admin;
use quorate_client::{
    Acquire, Adjust, Block, Check, Client, ClientBuilder, Error, ErrorKind, Fallback, OnUnavailable, Refund, Reserve,
    Reset, TakePermit, Tls, Token,
};
use tokio::time::Instant;

use crate::arguments::{self, Any, LimitFields, Options, OwnedLimit, With as _, duration, optional_duration};
use crate::call::Call;
use crate::decision::{Adjusted, Decision, ResetOutcome};
use crate::error::{invalid, raise, rejected};
use crate::fake::FakeCluster;
use crate::grants::{Permit, Reservation};
use crate::plans::Billing;
use crate::process::{Process, ProcessBound, lock};
use crate::requests::{Backend, Content, Request, RequestFields, Requests};

/// How often a process's first calls look for the topology.
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The settings of `quorate.Client`, with the environment applied.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Settings<'py> {
    endpoints: Vec<String>,
    timeout: Any<'py>,
    connect_timeout: Any<'py>,
    remember_denials: Any<'py>,
    on_unavailable: HashMap<String, String>,
    tls_ca: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    token: Option<String>,
    token_file: Option<PathBuf>,
    allow_plaintext_token: bool,
    fake: Option<Py<FakeCluster>>,
}

/// The settings that each process turns into its own credentials, since those hold locks.
struct Credentials {
    ca: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    token: Option<String>,
    token_file: Option<PathBuf>,
    allows_plaintext_token: bool,
}

impl Credentials {
    fn tls(&self) -> PyResult<Option<Tls>> {
        if self.ca.is_none() && self.identity.is_none() {
            return Ok(None);
        }
        let tls = self.ca.as_ref().map_or_else(Tls::from_system_roots, Tls::from_ca_file).map_err(invalid)?;
        let identify = |tls: Tls, (certificate, key): &(PathBuf, PathBuf)| tls.with_identity_files(certificate, key);
        self.identity.iter().try_fold(tls, identify).map(Some).map_err(invalid)
    }

    fn token(&self) -> PyResult<Option<Token>> {
        let from_file = self.token_file.as_ref().map(Token::from_file).transpose().map_err(raise)?;
        Ok(from_file.or_else(|| self.token.as_ref().map(Token::new)))
    }
}

/// The client of one process.
struct Started {
    client: Client,
    requests: Requests,
    /// The time until which calls wait for the first topology, apart from their own timeouts.
    connect_deadline: Instant,
    has_waited: AtomicBool,
}

impl Started {
    async fn connected(&self) -> Client {
        while !self.has_waited.load(Ordering::Relaxed) {
            let is_connecting = self.client.topology().shards.is_empty() && self.client.refusal().is_none();
            if is_connecting && Instant::now() < self.connect_deadline {
                tokio::time::sleep(CONNECT_POLL_INTERVAL).await;
            } else {
                self.has_waited.store(true, Ordering::Relaxed);
            }
        }
        self.client.clone()
    }
}

/// Starts nothing until its first call, so a server can create it before it forks its workers.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Connection {
    endpoints: Vec<String>,
    builder: ClientBuilder,
    credentials: Credentials,
    timeout: Duration,
    connect_timeout: Duration,
    fake: Option<Py<FakeCluster>>,
    /// Only locked with the GIL.
    started: Mutex<Option<ProcessBound<Arc<Started>>>>,
    is_closed: AtomicBool,
}

impl Connection {
    fn builder(&self) -> PyResult<ClientBuilder> {
        let credentials = &self.credentials;
        let builder = self.builder.clone().endpoints(&self.endpoints).with(credentials.tls()?, ClientBuilder::tls);
        let builder = builder.with(credentials.token()?, ClientBuilder::token);
        Ok(builder.allow_plaintext_token(credentials.allows_plaintext_token))
    }

    fn running(&self) -> Option<(&'static Process, Arc<Started>)> {
        let started = lock(&self.started);
        let bound = started.as_ref()?;
        Some((bound.process, bound.try_lock()?.clone()?))
    }

    fn ensure_open(&self) -> PyResult<()> {
        match self.is_closed.load(Ordering::Relaxed) {
            true => Err(rejected(ErrorKind::Closed, "the client was closed; create a new client")),
            false => Ok(()),
        }
    }

    fn start(&self, py: Python<'_>) -> PyResult<(&'static Process, Arc<Started>)> {
        if let Some(running) = self.running() {
            return Ok(running);
        }
        self.ensure_open()?;
        let (process, builder) = (Process::current(py)?, self.builder()?);
        let fake = self.fake.as_ref().map(|fake| fake.get().requests()).transpose()?;
        let _runtime = process.enter();
        let backend = match &fake {
            Some(fake) => Backend::Fake(Arc::clone(fake)),
            None => Backend::Cluster(Box::new(builder.limits().map_err(raise)?)),
        };
        let requests = Requests { process, backend, timeout: self.timeout };
        let client = match fake {
            Some(fake) => fake.cluster.connect_lazily_with(builder),
            None => builder.connect_lazily(),
        };
        let (client, now) = (client.map_err(raise)?, Instant::now());
        let connect_deadline = now.checked_add(self.connect_timeout).unwrap_or(now);
        let started = Arc::new(Started { client, requests, connect_deadline, has_waited: false.into() });
        *lock(&self.started) = Some(ProcessBound::new(process, Some(Arc::clone(&started))));
        Ok((process, started))
    }

    /// Returns this process's client, if it has one.
    pub(crate) fn client(&self) -> Option<Client> {
        self.running().map(|(_, started)| started.client.clone())
    }

    fn call<T, F>(
        &self,
        py: Python<'_>,
        run: impl FnOnce(Client, &'static Process) -> F + Send + 'static,
    ) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Error>> + Send,
    {
        let (process, started) = self.start(py)?;
        Ok(Call::new(process, async move { run(started.connected().await, process).await }))
    }

    fn call_once(&self, py: Python<'_>, request: Request) -> PyResult<Call> {
        let (process, started) = self.start(py).map_err(|error| request.unsent(py, error))?;
        Ok(Call::rejectable(process, async move { started.requests.run(&started.connected().await, &request).await }))
    }
}

#[pymethods]
impl Connection {
    #[new]
    fn new(settings: Settings<'_>) -> PyResult<Connection> {
        let connect_timeout = duration("connect_timeout", &settings.connect_timeout)?;
        let timeout = duration("timeout", &settings.timeout)?;
        let mut builder = Client::builder()
            .deadline(timeout)
            .connect_timeout(connect_timeout)
            .remember_denials(duration("remember_denials", &settings.remember_denials)?);
        for (policy, name) in settings.on_unavailable {
            let setting = match arguments::fallback(&name)? {
                Fallback::FailOpen => OnUnavailable::FailOpen,
                Fallback::Local => OnUnavailable::Local { share_ppm: None },
                _ => OnUnavailable::FailClosed,
            };
            builder = builder.on_unavailable(policy, setting);
        }
        if settings.tls_cert.is_some() != settings.tls_key.is_some() {
            return Err(invalid("a client certificate needs both tls_cert and tls_key"));
        }
        if settings.token.is_some() && settings.token_file.is_some() {
            return Err(invalid("token and token_file are both set; remove one of them"));
        }
        let credentials = Credentials {
            ca: settings.tls_ca,
            identity: settings.tls_cert.zip(settings.tls_key),
            token: settings.token,
            token_file: settings.token_file,
            allows_plaintext_token: settings.allow_plaintext_token,
        };
        let (endpoints, fake, (started, is_closed)) = (settings.endpoints, settings.fake, Default::default());
        let connection =
            Connection { endpoints, builder, credentials, timeout, connect_timeout, fake, started, is_closed };
        if connection.fake.is_none() {
            // This validates the endpoints and the credentials, and connects to nothing.
            connection.builder()?.limits().map_err(raise)?;
        }
        Ok(connection)
    }

    fn check(
        &self,
        py: Python<'_>,
        limits: Vec<LimitFields<'_>>,
        max_delay: Option<Any<'_>>,
        timeout: Option<Any<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let (limits, options) = (OwnedLimit::read_all(limits)?, Options::read(timeout, on_unavailable)?);
        let max_delay = optional_duration("max_delay", max_delay)?;
        self.call(py, async move |client, process| {
            let check = client.check_all(limits.iter().map(OwnedLimit::borrowed)).with(max_delay, Check::max_delay);
            let check = check.with(options.timeout, Check::deadline).with(options.fallback, Check::on_unavailable);
            Ok(Decision::new(process, check.await?))
        })
    }

    fn peek(
        &self,
        py: Python<'_>,
        limit: LimitFields<'_>,
        timeout: Option<Any<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let (one, options) = (OwnedLimit::read(limit)?, Options::read(timeout, on_unavailable)?);
        self.call(py, async move |client, process| {
            let peek = client.peek(&one.policy, one.key).cost(one.cost).leave(one.floor).with(one.limit, Check::limit);
            let peek = peek.with(one.window, Check::window).with(options.timeout, Check::deadline);
            Ok(Decision::new(process, peek.with(options.fallback, Check::on_unavailable).await?))
        })
    }

    fn acquire(
        &self,
        py: Python<'_>,
        limits: Vec<LimitFields<'_>>,
        wait: Option<Any<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let (limits, options) = (OwnedLimit::read_all(limits)?, Options::read(None, on_unavailable)?);
        let wait = optional_duration("the wait", wait)?;
        self.call(py, async move |client, process| {
            let acquire = client.acquire_all(limits.iter().map(OwnedLimit::borrowed));
            let acquire = acquire.with(wait, Acquire::deadline);
            Ok(Decision::new(process, acquire.with(options.fallback, Acquire::on_unavailable).await?))
        })
    }

    fn reserve(
        &self,
        py: Python<'_>,
        limits: Vec<LimitFields<'_>>,
        ttl: Option<Any<'_>>,
        wait: Option<Any<'_>>,
        timeout: Option<Any<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let (limits, options) = (OwnedLimit::read_all(limits)?, Options::read(timeout, on_unavailable)?);
        let (ttl, wait) = (optional_duration("the ttl", ttl)?, optional_duration("the wait", wait)?);
        self.call(py, async move |client, process| {
            let reserve = client.reserve_all(limits.iter().map(OwnedLimit::borrowed)).with(ttl, Reserve::ttl);
            let reserve = reserve.with(wait, Reserve::wait).with(options.timeout, Reserve::deadline);
            Ok(Reservation::new(process, reserve.with(options.fallback, Reserve::on_unavailable).await?))
        })
    }

    fn permit(
        &self,
        py: Python<'_>,
        limits: Vec<LimitFields<'_>>,
        wait: Option<Any<'_>>,
        timeout: Option<Any<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let (limits, options) = (OwnedLimit::read_all(limits)?, Options::read(timeout, on_unavailable)?);
        let wait = optional_duration("the wait", wait)?;
        self.call(py, async move |client, process| {
            let take = client.permit_all(limits.iter().map(OwnedLimit::borrowed)).with(wait, TakePermit::wait);
            let take = take.with(options.timeout, TakePermit::deadline);
            Ok(Permit::new(process, take.with(options.fallback, TakePermit::on_unavailable).await?))
        })
    }

    fn refund(&self, decision: &Bound<'_, Decision>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let (timeout, charge) = (optional_duration("the timeout", timeout)?, decision.get().take_charge()?);
        self.call(decision.py(), async move |client, _| match charge {
            Some(charge) => client.refund(charge).with(timeout, Refund::deadline).await,
            None => Ok(0),
        })
    }

    fn adjust(
        &self,
        policy: String,
        key: Any<'_>,
        units: Any<'_>,
        window: Option<Any<'_>>,
        timeout: Option<Any<'_>>,
        fails_fast: bool,
    ) -> PyResult<Call> {
        let (py, key) = (key.py(), arguments::key(&key)?);
        let units = arguments::adjustment(&units)?;
        let (window, timeout) = (optional_duration("the window", window)?, optional_duration("the timeout", timeout)?);
        self.call(py, async move |client, _| {
            let adjust = client.adjust(&policy, key, units).with(window, Adjust::window);
            let adjust = if fails_fast { adjust.fail_fast() } else { adjust };
            adjust.with(timeout, Adjust::deadline).await.map(|inner| Adjusted { inner, replayed: false })
        })
    }

    fn check_once(
        &self,
        py: Python<'_>,
        limits: Vec<LimitFields<'_>>,
        max_delay: Option<Any<'_>>,
        request: RequestFields<'_>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let max_delay = optional_duration("max_delay", max_delay)?;
        let content = Content::Check { limits: OwnedLimit::read_all(limits)?, max_delay };
        self.call_once(py, Request::read(request, on_unavailable, content)?)
    }

    fn reserve_once(
        &self,
        limits: Vec<LimitFields<'_>>,
        ttl: Any<'_>,
        request: RequestFields<'_>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let content = Content::Reserve { limits: OwnedLimit::read_all(limits)?, ttl: duration("the ttl", &ttl)? };
        self.call_once(ttl.py(), Request::read(request, on_unavailable, content)?)
    }

    fn adjust_once(
        &self,
        policy: String,
        key: Any<'_>,
        units: Any<'_>,
        window: Option<Any<'_>>,
        request: RequestFields<'_>,
    ) -> PyResult<Call> {
        let units = arguments::adjustment(&units)?;
        let window = optional_duration("the window", window)?;
        let content = Content::Adjust { policy, key: arguments::key(&key)?, units, window };
        self.call_once(key.py(), Request::read(request, None, content)?)
    }

    fn block(&self, policy: String, key: Any<'_>, length: Any<'_>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let (py, key, timeout) = (key.py(), arguments::key(&key)?, optional_duration("the timeout", timeout)?);
        let length = duration("the duration", &length)?;
        self.call(py, async move |client, _| {
            Ok(client.block(&policy, key, length).with(timeout, Block::deadline).await?.as_secs_f64())
        })
    }

    fn reset(&self, policy: String, key: Any<'_>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let (py, key, timeout) = (key.py(), arguments::key(&key)?, optional_duration("the timeout", timeout)?);
        self.call(py, async move |client, _| {
            client.reset(&policy, key).with(timeout, Reset::deadline).had_state().await
        })
    }

    fn reset_outcome(&self, policy: String, key: Any<'_>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let (py, key, timeout) = (key.py(), arguments::key(&key)?, optional_duration("the timeout", timeout)?);
        self.call(py, async move |client, _| {
            let outcome = client.reset(&policy, key).with(timeout, Reset::deadline).outcome().await?;
            Ok(ResetOutcome { had_state: outcome.had_state, cleared: outcome.cleared })
        })
    }

    fn billing(&self) -> PyResult<Billing> {
        self.ensure_open()?;
        if let Some(fake) = &self.fake {
            return Ok(Billing::fake(fake.get().cluster()?));
        }
        let credentials = &self.credentials;
        let admin = Admin::new(&self.endpoints).map_err(raise)?.with(credentials.tls()?, Admin::tls);
        let admin = admin.with(credentials.token()?, Admin::token);
        Ok(Billing::real(admin.allow_plaintext_token(credentials.allows_plaintext_token)))
    }

    /// Returns the call that shuts this process's client down, if it has one.
    fn close(&self) -> Option<Call> {
        self.is_closed.store(true, Ordering::Relaxed);
        let (process, started) = self.running()?;
        lock(&self.started).take();
        Some(Call::new(process, async move {
            started.client.clone().close().await;
            Ok(None::<bool>)
        }))
    }
}
