//! The node's dependencies on its machine. The simulator injects its own implementations.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt};

use crate::clock::{Clock, SystemClock};
use crate::control::{COMMANDS_VERSION, CONTROL_DIR, ControlStore, SledControlStore, StoreError};
use crate::disk::{Disk, RealDisk};
use crate::identity::Identity;
use crate::memory;
use crate::random::{Random, SystemRandom};
use crate::tls::NodeTls;
use crate::transport::{Directory, JoinTransport, TlsJoinTransport, TonicJoinTransport, TonicPeers, Transport};

/// A function that opens the control database.
pub(crate) type OpenStore = dyn Fn() -> BoxFuture<'static, Result<Arc<dyn ControlStore>, StoreError>> + Send + Sync;
/// A function that creates the transport to the other members.
pub(crate) type MakeTransport = dyn Fn(Identity, Directory) -> Arc<dyn Transport> + Send + Sync;

/// The clock, randomness, disk, network and memory that a node runs on.
#[derive(Clone)]
pub struct Environment {
    /// The node's monotonic and wall clocks.
    pub clock: Arc<dyn Clock>,
    /// The source of secrets and IDs.
    pub random: Arc<dyn Random>,
    /// The data directory.
    pub disk: Disk,
    /// Opens the control database. Called at most once per process.
    pub store: Arc<OpenStore>,
    /// Creates the transport to the other members.
    pub transport: Arc<MakeTransport>,
    /// The transport for bootstrap and join calls, which work without cluster membership.
    pub newcomers: Arc<dyn JoinTransport>,
    /// The memory available to the process, in bytes.
    pub memory: u64,
    /// The newest cluster version that the node supports: [`COMMANDS_VERSION`], unless a test simulates a
    /// different build.
    pub commands_version: u32,
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parts").field("clock", &self.clock).field("disk", &self.disk).finish_non_exhaustive()
    }
}

impl Environment {
    /// Returns the production environment. `data_dir` stays locked until the environment's disk is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the directory is unusable or locked by another process.
    pub async fn real(data_dir: &Path) -> std::io::Result<Environment> {
        let disk = RealDisk::open(data_dir).await?;
        let control = data_dir.join(CONTROL_DIR);
        let store = move || {
            let control = control.clone();
            async move { Ok(Arc::new(SledControlStore::open_or_reset(&control).await?) as Arc<dyn ControlStore>) }
                .boxed()
        };
        Ok(Environment {
            clock: Arc::new(SystemClock),
            random: Arc::new(SystemRandom),
            disk,
            store: Arc::new(store),
            transport: Arc::new(|me, directory| Arc::new(TonicPeers::new(me, directory))),
            newcomers: Arc::new(TonicJoinTransport),
            memory: memory::available_bytes(),
            commands_version: COMMANDS_VERSION,
        })
    }

    /// Replaces both transports with gRPC ones that connect to other nodes as `tls` says.
    #[must_use]
    pub fn with_tls(self, tls: NodeTls) -> Environment {
        Environment {
            newcomers: Arc::new(TlsJoinTransport::new(tls.clone())),
            transport: Arc::new(move |me, directory| Arc::new(TonicPeers::new(me, directory).with_tls(tls.clone()))),
            ..self
        }
    }
}
