//! Limits the CPU time of processes through cgroups, version 1 or 2.
//!
//! This module writes only to cgroups that it has created. In particular, it enables no controller in their parent.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The smallest quota per period that the kernel accepts.
const MIN_QUOTA_US: u64 = 1_000;
/// A cgroup can stay busy for a moment after its process has exited, so its removal is retried.
const REMOVE_RETRIES: u32 = 100;
const REMOVE_RETRY_INTERVAL: Duration = Duration::from_millis(10);
const PERMISSION_REMEDY: &str = "run this benchmark as root, with the cgroup file system mounted writable";

/// The CPU time that a cgroup may use in each period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    quota_us: u64,
    period_us: u64,
}

impl Quota {
    /// Returns a quota of `percent` of one core.
    pub(super) fn new(percent: u64, period_ms: u64) -> Result<Quota, String> {
        let period_us = period_ms * 1_000;
        let quota_us = period_us * percent / 100;
        if quota_us < MIN_QUOTA_US {
            return Err(format!(
                "{percent}% of {period_ms} ms is below the kernel's minimum quota of {MIN_QUOTA_US} µs; raise \
                 --cpu-percent or --period-ms"
            ));
        }
        Ok(Quota { quota_us, period_us })
    }
}

#[derive(Clone, Copy)]
enum Version {
    V1,
    V2,
}

/// A cgroup with a CPU quota. Dropping it removes it, so its processes must have exited by then.
pub(super) struct Cgroup {
    directory: PathBuf,
}

impl Cgroup {
    /// Creates a cgroup with a unique name below that of this process, or in version 2 perhaps below the mount's root.
    pub(super) fn create(quota: Quota) -> Result<Cgroup, String> {
        let (version, parent) = find_parent()?;
        let created = tempfile::Builder::new().prefix("quorate-bench-").tempdir_in(&parent);
        let created = created
            .map_err(|error| format!("cannot create a cgroup in {}: {error}; {PERMISSION_REMEDY}", parent.display()))?;
        // A `TempDir` would try to delete the cgroup's files, which the kernel refuses.
        let cgroup = Cgroup { directory: created.keep() };
        let Quota { quota_us, period_us } = quota;
        match version {
            Version::V1 => {
                cgroup.write("cpu.cfs_period_us", &period_us.to_string())?;
                cgroup.write("cpu.cfs_quota_us", &quota_us.to_string())?;
            }
            Version::V2 => cgroup.write("cpu.max", &format!("{quota_us} {period_us}"))?,
        }
        Ok(cgroup)
    }

    /// Moves a process with all its threads into this cgroup.
    pub(super) fn add(&self, pid: u32) -> Result<(), String> {
        self.write("cgroup.procs", &pid.to_string())
    }

    fn write(&self, file: &str, value: &str) -> Result<(), String> {
        let path = self.directory.join(file);
        fs::write(&path, value).map_err(|error| {
            let remedy = match error.kind() {
                ErrorKind::InvalidInput => "check that the quota does not exceed that of the parent cgroup",
                _ => PERMISSION_REMEDY,
            };
            format!("cannot write {value} to {}: {error}; {remedy}", path.display())
        })
    }
}

impl Drop for Cgroup {
    #[expect(clippy::disallowed_methods, reason = "a destructor cannot await")]
    fn drop(&mut self) {
        let mut retries = 0;
        while let Err(error) = fs::remove_dir(&self.directory) {
            if error.kind() != ErrorKind::ResourceBusy || retries == REMOVE_RETRIES {
                eprintln!("cannot remove the cgroup {}: {error}; remove it with rmdir", self.directory.display());
                return;
            }
            retries += 1;
            std::thread::sleep(REMOVE_RETRY_INTERVAL);
        }
    }
}

/// A mount of a cgroup hierarchy.
struct Mount<'a> {
    /// The cgroup that appears at `point`.
    root: &'a str,
    point: &'a str,
}

impl Mount<'_> {
    /// Returns the directory of `cgroup`, if this mount shows it.
    fn directory_of(&self, cgroup: &str) -> Option<PathBuf> {
        let below = Path::new(cgroup).strip_prefix(self.root).ok().filter(|below| !below.starts_with(".."))?;
        Some(Path::new(self.point).join(below))
    }
}

/// Returns the directory in which new cgroups get the `cpu` controller.
fn find_parent() -> Result<(Version, PathBuf), String> {
    let read = |path: &str| {
        fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}; CPU quotas need Linux"))
    };
    let (mountinfo, memberships) = (read("/proc/self/mountinfo")?, read("/proc/self/cgroup")?);
    if let Some(own) = own_cgroup(&memberships, lists_cpu) {
        let found = mounts(&mountinfo, Version::V1).iter().find_map(|mount| mount.directory_of(own));
        let directory = found.ok_or_else(|| format!("the cpu cgroup {own} is not mounted; {PERMISSION_REMEDY}"))?;
        return Ok((Version::V1, directory));
    }
    let own = own_cgroup(&memberships, str::is_empty);
    for mount in mounts(&mountinfo, Version::V2) {
        // In version 2, a cgroup with processes normally cannot give a controller to children. The root is exempt.
        let candidates = [own.and_then(|own| mount.directory_of(own)), Some(PathBuf::from(mount.point))];
        for directory in candidates.into_iter().flatten() {
            let controllers = fs::read_to_string(directory.join("cgroup.subtree_control")).unwrap_or_default();
            if lists_cpu(&controllers) {
                return Ok((Version::V2, directory));
            }
        }
    }
    Err("cannot set CPU quotas: neither this process's cgroup nor the root of the cgroup mount lists `cpu` in its \
         cgroup.subtree_control; enable it there, or run this benchmark outside a container"
        .to_owned())
}

/// Returns whether a list of controllers or mount options contains `cpu`.
fn lists_cpu(list: &str) -> bool {
    list.split([',', ' ', '\n']).any(|name| name == "cpu")
}

/// Finds this process's cgroup in a hierarchy, by the hierarchy's controllers. Lines are `ID:CONTROLLERS:PATH`.
fn own_cgroup(memberships: &str, is_wanted: fn(&str) -> bool) -> Option<&str> {
    memberships.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        is_wanted(controllers).then_some(path)
    })
}

/// Returns the mounts that may have the `cpu` controller.
/// Lines are `ID PARENT DEVICE ROOT POINT … - TYPE SOURCE OPTIONS`.
fn mounts(mountinfo: &str, version: Version) -> Vec<Mount<'_>> {
    let found = mountinfo.lines().filter_map(|line| {
        let (place, system) = line.split_once(" - ")?;
        let (mut place, mut system) = (place.split(' '), system.split(' '));
        let (kind, options) = (system.next()?, system.nth(1)?);
        let is_wanted = match version {
            Version::V1 => kind == "cgroup" && lists_cpu(options),
            Version::V2 => kind == "cgroup2",
        };
        let (root, point) = (place.nth(3)?, place.next()?);
        is_wanted.then_some(Mount { root, point })
    });
    found.collect()
}
