//! The runtime of the current process, and values that must not outlive a `fork`.
//!
//! A child has none of its parent's threads, but shares its sockets and sessions. So it starts its own runtime, and
//! neither uses nor drops what it has inherited.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::prelude::*;
use tokio::runtime::{Builder, EnterGuard, Handle};

use crate::error::invalid;

/// The background runtime of one process.
pub(crate) struct Process {
    id: u32,
    runtime: Handle,
}

impl Process {
    /// Returns the runtime of this process, and starts it if necessary.
    pub(crate) fn current(_: Python<'_>) -> PyResult<&'static Process> {
        // Only locked with the GIL, so it is never locked during `os.fork`.
        static CURRENT: Mutex<Option<&'static Process>> = Mutex::new(None);
        let mut current = lock(&CURRENT);
        if let Some(process) = current.filter(|process| process.is_current()) {
            return Ok(process);
        }
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let process = Process { id: std::process::id(), runtime: runtime.handle().clone() };
        std::thread::Builder::new()
            .name("quorate".into())
            .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(current.insert(Box::leak(Box::new(process))))
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    pub(crate) fn is_current(&self) -> bool {
        self.id == std::process::id()
    }

    pub(crate) fn enter(&self) -> EnterGuard<'_> {
        self.runtime.enter()
    }
}

/// A value of the Rust client that belongs to the process that created it, and can be taken out once.
pub(crate) struct ProcessBound<T> {
    pub(crate) process: &'static Process,
    value: Mutex<Option<T>>,
}

impl<T> ProcessBound<T> {
    pub(crate) fn new(process: &'static Process, value: Option<T>) -> Self {
        ProcessBound { process, value: Mutex::new(value) }
    }

    /// Returns the value's slot, or `None` in a forked process.
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, Option<T>>> {
        self.process.is_current().then(|| lock(&self.value))
    }

    pub(crate) fn lock(&self) -> PyResult<MutexGuard<'_, Option<T>>> {
        self.try_lock().ok_or_else(|| invalid("this object was created before a fork; only the parent can use it"))
    }

    /// Drops the value, whose destructor may start a background task.
    pub(crate) fn clear(&self) {
        if let Some(value) = self.try_lock().and_then(|mut slot| slot.take()) {
            let _runtime = self.process.enter();
            drop(value);
        }
    }
}

impl<T> Drop for ProcessBound<T> {
    fn drop(&mut self) {
        self.clear();
        std::mem::forget(self.value.get_mut().unwrap_or_else(PoisonError::into_inner).take());
    }
}

/// Locks `mutex`. A panic has already reached Python as an exception, so poisoning is ignored.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
