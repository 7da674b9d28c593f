//! [`Call`]: a future of the Rust client, which a Python thread or event loop polls.

use std::io::{Read as _, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use quorate_client::Error;

use crate::error::{invalid, raise};
use crate::process::{Process, ProcessBound, lock};
use crate::warnings;

/// How often a blocked thread runs Python's signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// A finished call's result, which needs the GIL to become a Python object.
type Output = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// A call that starts when it is first polled.
#[pyclass(frozen, generic, module = "quorate._native")]
pub(crate) struct Call {
    future: ProcessBound<BoxFuture<'static, Output>>,
    /// Whether it checks a web request. If such a call needs no answer of the cluster, it has billed nothing.
    #[pyo3(get)]
    pub(crate) is_admission: bool,
}

impl Call {
    pub(crate) fn new<T, F>(process: &'static Process, future: F) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        Call::converting(process, future, |py, result| result.map_err(raise)?.into_py_any(py))
    }

    /// Like [`new`](Self::new), with the function that makes a Python object of the future's output.
    pub(crate) fn converting<T: Send + 'static>(
        process: &'static Process,
        future: impl Future<Output = T> + Send + 'static,
        convert: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> Call {
        let output = |result| -> Output {
            Box::new(|py| {
                warnings::flush(py);
                convert(py, result)
            })
        };
        Call { future: ProcessBound::new(process, Some(future.map(output).boxed())), is_admission: false }
    }

    /// Polls the future. Returns `None` if it has finished or was canceled.
    fn poll_with(&self, waker: &Waker) -> Option<Poll<Output>> {
        let (mut slot, _runtime) = (self.future.try_lock()?, self.future.process.enter());
        let polled = slot.as_mut()?.poll_unpin(&mut Context::from_waker(waker));
        slot.take_if(|_| polled.is_ready());
        Some(polled)
    }
}

fn not_running() -> PyErr {
    invalid("the call has already finished, or was started before a fork")
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[pymethods]
impl Call {
    /// Blocks without the GIL until the call ends. An exception from a signal handler cancels it.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let poll_twice = || match self.poll_with(&waker)? {
            Poll::Pending => {
                std::thread::park_timeout(SIGNAL_INTERVAL);
                self.poll_with(&waker)
            }
            ready => Some(ready),
        };
        loop {
            match py.detach(poll_twice).ok_or_else(not_running)? {
                Poll::Ready(output) => return output(py),
                Poll::Pending => py.check_signals().inspect_err(|_| self.cancel())?,
            }
        }
    }

    /// Polls the call outside its task, and returns whether [`poll`](Self::poll) will have the result.
    fn start(&self, poller: &Poller, token: u64) -> bool {
        match self.poll_with(&poller.waker(token)) {
            Some(Poll::Pending) => return false,
            Some(Poll::Ready(output)) => {
                if let Some(mut slot) = self.future.try_lock() {
                    *slot = Some(std::future::ready(output).boxed());
                }
            }
            None => {}
        }
        true
    }

    /// Returns the result. If there is none yet, returns `poller`, which reports `token` when it is time to poll again.
    fn poll(&self, poller: &Bound<'_, Poller>, token: u64) -> PyResult<Py<PyAny>> {
        match self.poll_with(&poller.get().waker(token)).ok_or_else(not_running)? {
            Poll::Ready(output) => output(poller.py()),
            Poll::Pending => Ok(poller.clone().into_any().unbind()),
        }
    }

    fn cancel(&self) {
        self.future.clear();
    }
}

/// Wakes an event loop through a socket, once for any number of calls.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Poller(Arc<Ready>);

struct Ready {
    /// The socket holds one byte while this is not empty.
    tokens: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

struct Notify {
    /// The client may keep a canceled call's waker, which must not keep the sockets open.
    ready: Weak<Ready>,
    token: u64,
}

impl Wake for Notify {
    fn wake(self: Arc<Self>) {
        let Some(ready) = self.ready.upgrade() else { return };
        let mut tokens = lock(&ready.tokens);
        tokens.push(self.token);
        if tokens.len() == 1 {
            drop(tokens);
            // This cannot fail: both ends are open, and the socket is nearly empty.
            let _ = (&ready.writer).write_all(&[0]);
        }
    }
}

impl Poller {
    fn waker(&self, token: u64) -> Waker {
        Waker::from(Arc::new(Notify { ready: Arc::downgrade(&self.0), token }))
    }
}

#[pymethods]
impl Poller {
    #[new]
    fn new() -> PyResult<Poller> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        Ok(Poller(Arc::new(Ready { tokens: Mutex::default(), reader, writer })))
    }

    /// Returns the descriptor that is readable while calls are ready.
    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    /// Returns the tokens of the calls that were woken.
    fn take(&self) -> Vec<u64> {
        // Reading first leaves a byte for every token that arrives after the list is taken.
        let _ = (&self.0.reader).read(&mut [0; 16]);
        std::mem::take(&mut lock(&self.0.tokens))
    }
}
