//! The Rust client's fake cluster, for `quorate.testing`.

use pyo3::prelude::*;
use quorate_client::{Error, testing};

use crate::arguments::{self, Any, duration, optional_duration};
use crate::error::raise;
use crate::process::{Process, ProcessBound};

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct FakeCluster(ProcessBound<testing::FakeCluster>);

impl FakeCluster {
    pub(crate) fn cluster(&self) -> PyResult<testing::FakeCluster> {
        Ok(self.0.lock()?.clone().expect("the cluster is never taken out"))
    }

    fn run<T>(&self, act: impl FnOnce(&testing::FakeCluster) -> Result<T, Error>) -> PyResult<T> {
        let (cluster, _runtime) = (self.cluster()?, self.0.process.enter());
        act(&cluster).map_err(raise)
    }
}

#[pymethods]
impl FakeCluster {
    #[new]
    fn new(py: Python<'_>, policies: &str) -> PyResult<FakeCluster> {
        let process = Process::current(py)?;
        let _runtime = process.enter();
        let cluster = testing::FakeCluster::from_toml(policies).map_err(raise)?;
        Ok(FakeCluster(ProcessBound::new(process, Some(cluster))))
    }

    fn apply(&self, policies: &str, discard_credits: bool) -> PyResult<()> {
        self.run(|cluster| cluster.discard_credits(discard_credits).apply_toml(policies))
    }

    fn advance(&self, time: Any<'_>) -> PyResult<()> {
        let time = duration("the time", &time)?;
        self.run(|cluster| {
            cluster.advance(time);
            Ok(())
        })
    }

    fn set_unavailable(&self, unavailable: bool) -> PyResult<()> {
        self.run(|cluster| {
            cluster.set_unavailable(unavailable);
            Ok(())
        })
    }

    fn deny(&self, policy: &str, retry_after: Option<Any<'_>>) -> PyResult<()> {
        let retry_after = optional_duration("retry_after", retry_after)?;
        self.run(|cluster| cluster.deny(policy, retry_after))
    }

    fn decide(&self, policy: &str) -> PyResult<()> {
        self.run(|cluster| cluster.decide(policy))
    }

    fn granted(&self, policy: &str, key: Any<'_>) -> PyResult<u64> {
        let key = arguments::key(&key)?;
        self.run(|cluster| Ok(cluster.granted(policy, &key)))
    }

    fn remaining(&self, policy: &str, key: Any<'_>) -> PyResult<Option<u64>> {
        let key = arguments::key(&key)?;
        self.run(|cluster| Ok(cluster.remaining(policy, &key)))
    }
}
