//! [`Connection`]: the Rust client of each process that uses it, and its calls.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyString;
use quorate_client::admin::{Admin, CreditChange};
use quorate_client::layer::admission::{Terms, admit, defer, enter};
use quorate_client::{
    Acquire, Adjust, Block, Charge, Check, Client, ClientBuilder, Error, Fallback, Limit, OnUnavailable, RequestId,
    Reserve, Reset, TakePermit, Tls, Token,
};

use crate::admission::{Ticket, hand_over};
use crate::arguments::{self, Any, LimitSpec, Options, Request, RequestFields, With as _, duration, optional_duration};
use crate::call::Call;
use crate::credits::lot_id;
use crate::decision::{Adjusted, Decision, ResetOutcome};
use crate::error::{closed, invalid, raise};
use crate::fake::FakeCluster;
use crate::grants::{Permit, Reservation};
use crate::observer::{Decided, Observer};
use crate::plan_state::PlanState;
use crate::plans::{Billing, OverrideFields};
use crate::process::{Process, ProcessBound, lock};
use crate::started::Started;
use crate::target::Target;
use crate::{corrections, times};

/// The settings of `quorate.Client`, with the environment applied.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Settings<'py> {
    endpoints: Vec<String>,
    timeout: Option<Any<'py>>,
    connect_timeout: Any<'py>,
    remember_denials: Any<'py>,
    on_unavailable: HashMap<String, String>,
    fail_open_until_connected: Vec<String>,
    observer: Py<PyAny>,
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

/// Starts nothing until its first call, so a server can create it before it forks its workers.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Connection {
    endpoints: Vec<String>,
    builder: ClientBuilder,
    credentials: Credentials,
    connect_timeout: Duration,
    fake: Option<Py<FakeCluster>>,
    observer: Arc<Observer>,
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

    fn running(&self) -> Option<Arc<Started>> {
        lock(&self.started).as_ref()?.try_lock()?.clone()
    }

    fn ensure_open(&self) -> PyResult<()> {
        match self.is_closed.load(Ordering::Relaxed) {
            true => Err(closed()),
            false => Ok(()),
        }
    }

    fn start(&self, py: Python<'_>) -> PyResult<Arc<Started>> {
        if let Some(running) = self.running() {
            return Ok(running);
        }
        self.ensure_open()?;
        let (process, builder) = (Process::current(py)?, self.builder()?);
        let fake = self.fake.as_ref().map(|fake| fake.get().cluster()).transpose()?;
        let _runtime = process.enter();
        let client = match fake {
            Some(fake) => fake.connect_lazily_with(builder),
            None => builder.connect_lazily(),
        };
        let started = Arc::new(Started::new(py, process, client.map_err(raise)?, self.connect_timeout));
        *lock(&self.started) = Some(ProcessBound::new(process, Some(Arc::clone(&started))));
        Ok(started)
    }

    /// Like [`start`](Self::start). A client that cannot send a retry knows nothing about its earlier attempt.
    fn start_request(&self, py: Python<'_>, request: &Request) -> PyResult<Arc<Started>> {
        self.start(py).or_else(|error| {
            error.value(py).setattr("may_have_charged", request.is_retry)?;
            Err(error)
        })
    }

    /// Like [`call`], for a call that decides on `limits`. The observer gets its outcome.
    fn decide<T: Decided, F>(
        &self,
        started: Arc<Started>,
        limits: Vec<LimitSpec>,
        run: impl FnOnce(Client, &'static Process, Arc<Vec<LimitSpec>>) -> F + Send + 'static,
    ) -> Call
    where
        F: Future<Output = Result<T, Error>> + Send,
    {
        let (process, observer, limits) = (started.process(), Arc::clone(&self.observer), Arc::new(limits));
        let shared = Arc::clone(&limits);
        let future = async move { run(started.connected().await, process, shared).await };
        Call::converting(process, future, move |py, result| observer.report(py, &limits, result))
    }

    /// Like [`start`](Self::start), for middleware that checks `limits` with this `timeout`.
    fn start_middleware(
        &self,
        py: Python<'_>,
        limits: &[LimitSpec],
        timeout: Option<Any<'_>>,
    ) -> PyResult<(Arc<Started>, Terms)> {
        let deadline = optional_duration("the timeout", timeout)?;
        let started = self.start(py)?;
        if let (Some(timeout), Some(first)) = (deadline, limits.first()) {
            started.register_timeout(py, &first.policy, timeout);
        }
        Ok((started, Terms { deadline, ..Terms::default() }))
    }

    fn admit_on(
        &self,
        started: Arc<Started>,
        terms: Terms,
        limits: Vec<LimitSpec>,
        request_id: Option<String>,
        given: &[Py<Ticket>],
    ) -> Call {
        let tickets: Vec<_> = given.iter().filter_map(|ticket| ticket.get().shared()).collect();
        // The observer must name the limits that join the check too.
        let (own, mut limits) = (limits.len(), limits);
        for joined in given.iter().flat_map(|ticket| ticket.get().deferred_limits()) {
            if limits.iter().all(|limit| limit.policy != joined.policy) {
                limits.push(joined.clone());
            }
        }
        let mut call = self.decide(started, limits, async move |client, process, limits| {
            let id = request_id.as_deref().map(RequestId::new);
            let admission = admit(&client, borrowed(&limits[..own]), id, &tickets, &terms).await?;
            Ok(hand_over(process, &client, admission, request_id).await)
        });
        call.is_admission = true;
        call
    }

    /// Returns this process's client, if it has one.
    pub(crate) fn client(&self) -> Option<Client> {
        self.running().map(|started| started.client().clone())
    }
}

fn borrowed(limits: &[LimitSpec]) -> Vec<Limit<'_>> {
    limits.iter().map(LimitSpec::borrowed).collect()
}

/// Returns a call that waits for the process's first connection, and then runs.
fn call<T, F>(started: Arc<Started>, run: impl FnOnce(Client, &'static Process) -> F + Send + 'static) -> Call
where
    T: for<'py> IntoPyObject<'py> + Send + 'static,
    F: Future<Output = Result<T, Error>> + Send,
{
    Call::new(started.process(), async move { run(started.connected().await, started.process()).await })
}

#[pymethods]
impl Connection {
    #[new]
    fn new(settings: Settings<'_>) -> PyResult<Connection> {
        let connect_timeout = duration("connect_timeout", &settings.connect_timeout)?;
        let timeout = optional_duration("timeout", settings.timeout)?;
        let mut builder = Client::builder()
            .with(timeout, ClientBuilder::deadline)
            .connect_timeout(connect_timeout)
            .fail_open_until_connected(settings.fail_open_until_connected)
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
        let observer = Arc::new(Observer::new(settings.observer));
        let connection =
            Connection { endpoints, builder, credentials, connect_timeout, fake, observer, started, is_closed };
        if connection.fake.is_none() {
            // This validates the endpoints and the credentials, and connects to nothing.
            connection.builder()?.limits().map_err(raise)?;
        }
        Ok(connection)
    }

    fn set_has_hook(&self, has_hook: bool) {
        self.observer.set_has_hook(has_hook);
    }

    #[pyo3(signature = (limits, max_delay=None, request=None, timeout=None, on_unavailable=None))]
    fn check(
        &self,
        py: Python<'_>,
        limits: Vec<LimitSpec>,
        max_delay: Option<Any<'_>>,
        request: Option<RequestFields<'_>>,
        timeout: Option<Any<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let options = Options::read(timeout, on_unavailable)?;
        let max_delay = optional_duration("max_delay", max_delay)?;
        let request = Request::read(request)?;
        Ok(self.decide(self.start_request(py, &request)?, limits, async move |client, process, limits| {
            let check = client.check_all(limits.iter().map(LimitSpec::borrowed)).with(max_delay, Check::max_delay);
            let check = check.with(options.timeout, Check::deadline).with(options.fallback, Check::on_unavailable);
            Ok(Decision::new(process, check.with(request.id, Check::request_id).await?))
        }))
    }

    fn peek(
        &self,
        py: Python<'_>,
        one: LimitSpec,
        timeout: Option<Any<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let options = Options::read(timeout, on_unavailable)?;
        Ok(call(self.start(py)?, async move |client, process| {
            let peek = client.peek(&one.policy, one.key).cost(one.cost).leave(one.floor).with(one.limit, Check::limit);
            let peek = peek.with(one.window, Check::window).with(options.timeout, Check::deadline);
            Ok(Decision::new(process, peek.with(options.fallback, Check::on_unavailable).await?))
        }))
    }

    fn acquire(
        &self,
        py: Python<'_>,
        limits: Vec<LimitSpec>,
        wait: Option<Any<'_>>,
        waits_for_settlements: bool,
        request: Option<RequestFields<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let options = Options::read(None, on_unavailable)?;
        let wait = optional_duration("the wait", wait)?;
        let request = Request::read(request)?;
        Ok(self.decide(self.start_request(py, &request)?, limits, async move |client, process, limits| {
            let acquire = client.acquire_all(limits.iter().map(LimitSpec::borrowed));
            let acquire = acquire.with(wait, Acquire::deadline).with(request.id, Acquire::request_id);
            let acquire = if waits_for_settlements { acquire.wait_for_settlements() } else { acquire };
            Ok(Decision::new(process, acquire.with(options.fallback, Acquire::on_unavailable).await?))
        }))
    }

    #[expect(clippy::too_many_arguments, reason = "these are the arguments of the Python method")]
    fn reserve(
        &self,
        py: Python<'_>,
        limits: Vec<LimitSpec>,
        ttl: Option<Any<'_>>,
        wait: Option<Any<'_>>,
        with_handle: bool,
        request: Option<RequestFields<'_>>,
        timeout: Option<Any<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let options = Options::read(timeout, on_unavailable)?;
        let (ttl, wait) = (optional_duration("the ttl", ttl)?, optional_duration("the wait", wait)?);
        let request = Request::read(request)?;
        let has_request_id = request.id.is_some();
        let started = self.start_request(py, &request)?;
        started.expect_corrections();
        Ok(self.decide(Arc::clone(&started), limits, async move |client, _, limits| {
            let reserve = client.reserve_all(limits.iter().map(LimitSpec::borrowed)).with(ttl, Reserve::ttl);
            let reserve = reserve.with(wait, Reserve::wait).with(options.timeout, Reserve::deadline);
            let reserve = reserve.with(request.id, Reserve::request_id).with(options.fallback, Reserve::on_unavailable);
            let reserve = if with_handle { reserve.with_handle() } else { reserve };
            Ok(Reservation::new(started, reserve.await?, has_request_id))
        }))
    }

    fn permit(
        &self,
        py: Python<'_>,
        limits: Vec<LimitSpec>,
        wait: Option<Any<'_>>,
        timeout: Option<Any<'_>>,
        on_unavailable: Option<&str>,
    ) -> PyResult<Call> {
        let options = Options::read(timeout, on_unavailable)?;
        let wait = optional_duration("the wait", wait)?;
        Ok(self.decide(self.start(py)?, limits, async move |client, process, limits| {
            let take = client.permit_all(limits.iter().map(LimitSpec::borrowed)).with(wait, TakePermit::wait);
            let take = take.with(options.timeout, TakePermit::deadline);
            Ok(Permit::new(process, take.with(options.fallback, TakePermit::on_unavailable).await?))
        }))
    }

    fn defer(&self, py: Python<'_>, limits: Vec<LimitSpec>, timeout: Option<Any<'_>>) -> PyResult<Option<Ticket>> {
        let (started, terms) = self.start_middleware(py, &limits, timeout)?;
        let _runtime = started.process().enter();
        let ticket = defer(started.client(), &borrowed(&limits), &terms);
        Ok(ticket.map(|ticket| Ticket::new(started.process(), ticket, Arc::new(limits))))
    }

    fn enter(&self, py: Python<'_>, limits: Vec<LimitSpec>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let (started, terms) = self.start_middleware(py, &limits, timeout)?;
        Ok(self.decide(started, limits, async move |client, process, limits| {
            let (admission, ticket) = enter(&client, &borrowed(&limits), &terms).await?;
            let (decision, permit) = hand_over(process, &client, admission, None).await;
            Ok((decision, permit, ticket.map(|ticket| Ticket::new(process, ticket, limits))))
        }))
    }

    #[pyo3(signature = (limits, request_id, timeout, tickets=Vec::new()))]
    fn admit(
        &self,
        py: Python<'_>,
        limits: Vec<LimitSpec>,
        request_id: Option<String>,
        timeout: Option<Any<'_>>,
        tickets: Vec<Py<Ticket>>,
    ) -> PyResult<Call> {
        let (started, terms) = self.start_middleware(py, &limits, timeout)?;
        Ok(self.admit_on(started, terms, limits, request_id, &tickets))
    }

    #[pyo3(signature = (limits, timeout, tickets=Vec::new()))]
    fn admit_unbilled(
        &self,
        py: Python<'_>,
        limits: Vec<LimitSpec>,
        timeout: Option<Any<'_>>,
        tickets: Vec<Py<Ticket>>,
    ) -> PyResult<Call> {
        let (started, terms) = self.start_middleware(py, &limits, timeout)?;
        Ok(self.admit_on(started, Terms { skips_billed: true, ..terms }, limits, None, &tickets))
    }

    fn settle(&self, py: Python<'_>, handle: Any<'_>, actual: Any<'_>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let handle = arguments::handle(&handle)?;
        let actual = arguments::amounts(&actual)?;
        let timeout = optional_duration("the timeout", timeout)?;
        let started = self.start(py)?;
        Ok(corrections::settle(&started, started.client().settle(&handle, actual), timeout))
    }

    fn refund(&self, charged: Any<'_>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let timeout = optional_duration("the timeout", timeout)?;
        let started = self.start(charged.py())?;
        let charge = match charged.is_instance_of::<PyString>() || charged.is_none() {
            true => Some(Charge::from_handle(arguments::handle(&charged)?)),
            false => charged.cast::<Decision>()?.get().take_charge()?,
        };
        Ok(corrections::refund(started, charge, timeout))
    }

    #[pyo3(signature = (policy, key, units, window, request=None, timeout=None))]
    fn adjust(
        &self,
        policy: String,
        key: Any<'_>,
        units: Any<'_>,
        window: Option<Any<'_>>,
        request: Option<RequestFields<'_>>,
        timeout: Option<Any<'_>>,
    ) -> PyResult<Call> {
        let (py, key) = (key.py(), arguments::key(&key)?);
        let units = arguments::adjustment(&units)?;
        let (window, timeout) = (optional_duration("the window", window)?, optional_duration("the timeout", timeout)?);
        let request = Request::read(request)?;
        Ok(call(self.start_request(py, &request)?, async move |client, _| {
            let adjust =
                client.adjust(&policy, key, units).with(window, Adjust::window).with(request.id, Adjust::request_id);
            adjust.with(timeout, Adjust::deadline).await.map(|inner| Adjusted { inner })
        }))
    }

    fn block(&self, policy: String, key: Any<'_>, length: Any<'_>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let (py, key, timeout) = (key.py(), arguments::key(&key)?, optional_duration("the timeout", timeout)?);
        let length = duration("the duration", &length)?;
        Ok(call(self.start(py)?, async move |client, _| {
            Ok(client.block(&policy, key, length).with(timeout, Block::deadline).await?.as_secs_f64())
        }))
    }

    #[pyo3(signature = (policy, key, timeout, force = false))]
    fn reset(&self, policy: String, key: Any<'_>, timeout: Option<Any<'_>>, force: bool) -> PyResult<Call> {
        let (py, key, timeout) = (key.py(), arguments::key(&key)?, optional_duration("the timeout", timeout)?);
        Ok(call(self.start(py)?, async move |client, _| {
            client.reset(&policy, key).force(force).with(timeout, Reset::deadline).had_state().await
        }))
    }

    fn reset_outcome(&self, policy: String, key: Any<'_>, timeout: Option<Any<'_>>, force: bool) -> PyResult<Call> {
        let (py, key, timeout) = (key.py(), arguments::key(&key)?, optional_duration("the timeout", timeout)?);
        Ok(call(self.start(py)?, async move |client, _| {
            let outcome = client.reset(&policy, key).force(force).with(timeout, Reset::deadline).outcome().await?;
            Ok(ResetOutcome { had_state: outcome.had_state, cleared: outcome.cleared })
        }))
    }

    fn add_credits(
        &self,
        policy: String,
        key: Any<'_>,
        units: Any<'_>,
        id: Any<'_>,
        expires: Option<Any<'_>>,
    ) -> PyResult<Call> {
        let target = Target::new(self.client(), policy, &key)?;
        let change = CreditChange::add(&target.key, lot_id(&id)?, arguments::units("the units", &units)?);
        self.billing()?.change_credits(key.py(), target, change.expires(times::expiry(expires)?))
    }

    fn void_credits(&self, policy: String, key: Any<'_>, id: Any<'_>, units: Option<Any<'_>>) -> PyResult<Call> {
        let target = Target::new(None, policy, &key)?;
        let mut change = CreditChange::void(&target.key, lot_id(&id)?);
        change.void_units = units.map(|units| arguments::units("the units", &units)).transpose()?;
        self.billing()?.change_credits(key.py(), target, change)
    }

    fn unblock(&self, policy: String, key: Any<'_>) -> PyResult<Call> {
        self.billing()?.unblock(key.py(), Target::new(self.client(), policy, &key)?)
    }

    fn set_override(&self, policy: &str, key: Any<'_>, fields: OverrideFields<'_>) -> PyResult<Call> {
        self.billing()?.set_override(key.py(), policy, Target::of_key(self.client(), &key)?, fields)
    }

    fn remove_override(&self, policy: String, key: Any<'_>) -> PyResult<Call> {
        self.billing()?.remove_override(key.py(), policy, Target::of_key(self.client(), &key)?)
    }

    fn sync_plan(&self, key: Any<'_>, state: PlanState<'_>, revision: Option<String>) -> PyResult<Call> {
        self.billing()?.sync(key.py(), Target::of_key(self.client(), &key)?, state, revision)
    }

    fn erase(&self, key: Any<'_>, force: bool) -> PyResult<Call> {
        self.billing()?.erase(key.py(), Target::of_key(self.client(), &key)?, force)
    }

    fn billing(&self) -> PyResult<Billing> {
        self.ensure_open()?;
        if let Some(fake) = &self.fake {
            return Ok(Billing(fake.get().cluster()?.admin()));
        }
        let credentials = &self.credentials;
        let admin = Admin::new(&self.endpoints).map_err(raise)?.with(credentials.tls()?, Admin::tls);
        let admin = admin.with(credentials.token()?, Admin::token);
        Ok(Billing(admin.allow_plaintext_token(credentials.allows_plaintext_token)))
    }

    /// Returns the call that shuts this process's client down, if it has one.
    fn close(&self) -> Option<Call> {
        self.is_closed.store(true, Ordering::Relaxed);
        let started = self.running()?;
        lock(&self.started).take();
        Some(Call::new(started.process(), async move {
            started.close().await;
            Ok(None::<bool>)
        }))
    }
}
