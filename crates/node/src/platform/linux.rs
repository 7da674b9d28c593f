//! The Linux implementation of the platform functions.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use rustix::thread::{self, Gid, Uid};
use rustix::time::ClockId;

use crate::caps;

/// The monotonic clock that keeps counting while the machine is suspended.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::Boottime;
/// The mount point of the cgroup file system.
const CGROUPS: &str = "/sys/fs/cgroup";

/// Returns the memory available to this process: the machine's memory, or its cgroup limit if that is lower.
pub(crate) fn memory_bytes() -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(&groups, Path::new(CGROUPS)).unwrap_or(u64::MAX).min(machine_bytes())
}

/// Returns the resident memory of this process.
pub(crate) fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"))?;
    kib.trim().parse::<u64>().ok()?.checked_mul(1 << 10)
}

/// Returns the size of the machine's memory.
pub(super) fn machine_bytes() -> u64 {
    // Use `sysinfo`, because the shipped systemd unit hides `/proc/meminfo`.
    let machine = rustix::system::sysinfo();
    machine.totalram * u64::from(machine.mem_unit)
}

/// Returns the lowest memory limit among a process's cgroups (v1 or v2) and their ancestors, or `None` if there is no
/// limit. `groups` is the content of `/proc/self/cgroup`.
fn cgroup_limit(groups: &str, root: &Path) -> Option<u64> {
    // Above `memory.high`, the kernel throttles a process so hard that it loses its leaderships.
    let read =
        |group: PathBuf| ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|file| numbers(&group, file));
    cgroups(groups, root, "memory").into_iter().flat_map(read).flatten().min()
}

/// Returns the cores that this process's cgroups allow it, or `None` if they set no quota.
pub(crate) fn cpu_quota() -> Option<f64> {
    cgroup_quota(&fs::read_to_string("/proc/self/cgroup").ok()?, Path::new(CGROUPS))
}

fn cgroup_quota(groups: &str, root: &Path) -> Option<f64> {
    let read = |group: PathBuf| match ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"]
        .map(|file| numbers(&group, file))
        .concat()[..]
    {
        [quota, period] => Some(quota as f64 / period as f64),
        _ => None,
    };
    cgroups(groups, root, "cpu").into_iter().filter_map(read).reduce(f64::min)
}

/// Returns the directories of the cgroups that have `controller`, and of their ancestors.
fn cgroups(groups: &str, root: &Path, controller: &str) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for (controllers, path) in groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':')) {
        let root = match controllers {
            "" => root.to_owned(),
            _ if controllers.split(',').any(|name| name == controller) => root.join(controller),
            _ => continue,
        };
        // A container may have its own cgroup mounted as the root while `groups` shows the host's full path.
        directories.extend(Path::new(path.trim_start_matches('/')).ancestors().map(|group| root.join(group)));
    }
    directories
}

/// Returns the numbers in a cgroup's file. The words for no limit, `max` and `-1`, are left out.
fn numbers(group: &Path, file: &str) -> Vec<u64> {
    let text = fs::read_to_string(group.join(file)).unwrap_or_default();
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Stops the kernel from backing this process's memory with transparent huge pages, each of which makes 2 MiB resident
/// as soon as one byte is used. Does nothing if the kernel refuses.
pub(crate) fn disable_huge_pages() {
    let _ = thread::disable_transparent_huge_pages(true);
}

/// Raises this process's limit on open files to the hard limit, and returns the resulting limit.
pub(crate) fn raise_open_file_limit() -> usize {
    let limit = getrlimit(Resource::Nofile);
    // If the limit cannot be raised, the current one has to suffice.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize)
}

/// Drops a file's clean pages from the page cache, so that later reads come from the disk.
pub(crate) fn drop_cached_pages(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?)
}

/// Lowers the CPU priority of the calling thread for good.
pub(crate) fn lower_thread_priority() -> io::Result<()> {
    Ok(rustix::process::nice(caps::BACKGROUND_NICE).map(drop)?)
}

/// Returns a path that starts this same program, even if its file has been replaced or this user cannot reach it.
///
/// # Errors
/// Never fails on Linux.
pub fn own_executable() -> io::Result<PathBuf> {
    Ok(PathBuf::from("/proc/self/exe"))
}

/// Sets the name that `ps` and `killall` use. Call this on the main thread. Does nothing if the kernel refuses.
pub(crate) fn set_process_name(name: &CStr) {
    let _ = thread::set_name(name);
}

/// Has this process killed when its current parent exits. Call this after [`switch_user`], which cancels the request.
///
/// # Errors
/// Fails if the kernel refuses.
pub(crate) fn exit_with_parent() -> io::Result<()> {
    Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// Makes the calling thread, and the threads that it spawns later, run as the given user and group only.
///
/// # Errors
/// Fails if the process is not privileged.
pub(crate) fn switch_user(user: u32, group: u32) -> io::Result<()> {
    thread::set_thread_groups(&[])?;
    thread::set_thread_gid(Gid::from_raw(group))?;
    Ok(thread::set_thread_uid(Uid::from_raw(user))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn lowest_limit_among_ancestor_cgroups_applies() {
        let root = tempfile::tempdir().unwrap();
        let set = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let limit = |groups: &str| cgroup_limit(groups, root.path());
        set("system.slice/quorated.service/memory.max", "max\n");
        assert_eq!(limit("0::/system.slice/quorated.service\n"), None);
        set("system.slice/memory.max", "2147483648\n");
        assert_eq!(limit("0::/system.slice/quorated.service\n"), Some(2 * GIB));
        set("system.slice/quorated.service/memory.high", &GIB.to_string());
        assert_eq!(limit("0::/system.slice/quorated.service\n"), Some(GIB));
        // cgroup v1, in a container where the listed path does not exist.
        set("memory/memory.limit_in_bytes", "1073741824\n");
        assert_eq!(limit("5:cpu,cpuacct:/docker/1f\n4:memory:/docker/1f\n0::/\n"), Some(GIB));
        assert_eq!(limit("4:cpuset,memory:/docker/1f\n"), Some(GIB));

        let quota = |groups: &str| cgroup_quota(groups, root.path());
        set("system.slice/quorated.service/cpu.max", "max 100000\n");
        set("cpu/cpu.cfs_quota_us", "-1\n");
        set("cpu/cpu.cfs_period_us", "100000\n");
        assert_eq!(quota("5:cpu,cpuacct:/\n0::/system.slice/quorated.service\n"), None);
        set("system.slice/cpu.max", "50000 100000\n");
        set("cpu/cpu.cfs_quota_us", "150000\n");
        assert_eq!(
            ["0::/system.slice/quorated.service", "5:cpu,cpuacct:/docker/1f"].map(quota),
            [Some(0.5), Some(1.5)]
        );
    }
}
