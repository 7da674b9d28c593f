//! Keeps a cluster's policies on this machine, so that a process that starts in an outage knows their `on_unavailable`.
//!
//! The file can open a limit, so it is used only in a directory that nobody else can write to. It is a cache: a failure to
//! read or write it leaves the process as on a machine that has never reached the cluster.

use std::fs::{self, DirBuilder};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{env, io};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use quorate_proto::{convert, v1};
use sha2::{Digest as _, Sha256};

use crate::engine::EngineHandle;
use crate::task;
use crate::types::policies::{ClusterTag, Policies};

/// The file of one list of endpoints. It holds a `TopologyUpdate` with only the cluster's ID and its policies.
#[derive(Clone)]
pub(crate) struct PolicyFile(PathBuf);

impl PolicyFile {
    /// Returns the file in the user's cache directory, or in the temporary one if the user has none.
    pub(crate) fn of(endpoints: Vec<String>) -> Option<PolicyFile> {
        let variable = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
        let temporary = env::temp_dir().join(format!("quorate-{}", user()));
        let mut directories = cache.map(|cache| cache.join("quorate")).into_iter().chain([temporary]);
        directories.find_map(|directory| PolicyFile::inside(&directory, endpoints.clone()))
    }

    fn inside(directory: &Path, mut endpoints: Vec<String>) -> Option<PolicyFile> {
        endpoints.sort_unstable();
        let name = URL_SAFE_NO_PAD.encode(&Sha256::digest(endpoints.join(","))[..15]);
        create_private(directory).then(|| PolicyFile(directory.join(format!("policies-{name}.pb"))))
    }

    pub(crate) fn read(&self) -> Option<Policies> {
        let update = v1::TopologyUpdate::decode(&*fs::read(&self.0).ok()?).ok()?;
        let set = convert::defs_from_wire(&update.policies?).ok()?;
        Some(Policies::new(ClusterTag::of(&update.cluster_id), set))
    }

    /// Writes each new policy set of `engine`, until that stops. `writer` tells this client from others on the machine.
    pub(crate) fn follow(self, engine: &EngineHandle, writer: u64) {
        let (routes, mut changes) = (Arc::clone(&engine.routes), engine.changes.clone());
        task::spawn(async move {
            let mut written: Option<Arc<Policies>> = None;
            while changes.changed().await.is_ok() {
                let Some(routes) = routes.load_full() else { continue };
                // An empty cluster may stand in for a lost one, whose policies still decide.
                let is_empty = routes.policies.set.as_slice().is_empty();
                if is_empty || written.as_ref().is_some_and(|known| Arc::ptr_eq(known, &routes.policies)) {
                    continue;
                }
                written = Some(Arc::clone(&routes.policies));
                let file = self.clone();
                let write = move || file.write(&routes.topology.cluster_id, &routes.policies, writer);
                #[allow(clippy::disallowed_methods, reason = "the simulator's clients have no file")]
                if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
                    tracing::info!(%error, path = ?self.0, "cannot keep the policies for a start in an outage");
                }
            }
        });
    }

    fn write(&self, cluster_id: &[u8], policies: &Policies, writer: u64) -> io::Result<()> {
        let policies = Some(convert::defs_to_wire(&policies.set));
        let update = v1::TopologyUpdate { cluster_id: cluster_id.to_vec().into(), policies, ..Default::default() };
        let unfinished = self.0.with_extension(format!("{writer:x}"));
        let result = fs::write(&unfinished, update.encode_to_vec()).and_then(|()| fs::rename(&unfinished, &self.0));
        result.inspect_err(|_| drop(fs::remove_file(&unfinished)))
    }
}

#[cfg(unix)]
fn user() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Creates `directory` if it is missing. Returns whether only this user has access to it.
#[cfg(unix)]
fn create_private(directory: &Path) -> bool {
    use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
    let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    let metadata = created.and_then(|()| fs::symlink_metadata(directory));
    metadata.is_ok_and(|it| it.is_dir() && it.uid() == user() && it.mode() & 0o077 == 0)
}

/// Each user has a temporary directory of their own.
#[cfg(not(unix))]
fn user() -> &'static str {
    "policies"
}

#[cfg(not(unix))]
fn create_private(directory: &Path) -> bool {
    DirBuilder::new().recursive(true).create(directory).is_ok()
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use quorate_core::{AlgorithmDef, Micros, OnUnavailable, PolicyDef, PolicyDefs, PolicyId, PolicyVersion};

    use super::*;

    #[test]
    fn policies_are_kept_for_their_endpoints_in_a_private_directory() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("cache/quorate");
        let file = |endpoints: &str| PolicyFile::inside(&directory, endpoints.split(',').map(String::from).collect());
        let mut policy = PolicyDef::new("api", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) });
        (policy.id, policy.on_unavailable) = (PolicyId(1), OnUnavailable::FailOpen);
        let policies = Policies::new(ClusterTag::of(&[7; 16]), PolicyDefs::new(PolicyVersion(3), [policy.clone()]));
        file("a:1,b:1").unwrap().write(&[7; 16], &policies, 1).unwrap();

        let read = file("b:1,a:1").unwrap().read().unwrap();
        assert_eq!((read.cluster, read.named("api")), (policies.cluster, Some(&policy)));
        assert!(file("a:1").unwrap().read().is_none());
        fs::write(file("a:1,b:1").unwrap().0, b"\xff").unwrap();
        assert!(file("a:1,b:1").unwrap().read().is_none());
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o777)).unwrap();
        assert!(file("a:1,b:1").is_none());
    }
}
