//! Operating system facilities that differ between Unix systems.
//!
//! Linux, the production platform, has its own implementation. Every other system uses the portable one, which is meant
//! for `quorated dev` on macOS. Tests compile and run both on Linux. No other module may make a Linux-only call.
//!
//! Syncs need no code here: on macOS, the standard library's `sync_data` and `sync_all` use `F_FULLFSYNC`.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
#[cfg_attr(target_os = "linux", expect(unreachable_pub, reason = "only tests use it on Linux"))]
mod portable;

#[cfg(target_os = "linux")]
use self::linux as native;
#[cfg(not(target_os = "linux"))]
use self::portable as native;

pub use self::native::own_executable;
pub(crate) use self::native::{
    BOOT_CLOCK, cpu_quota, drop_cached_pages, lower_thread_priority, memory_bytes, raise_open_file_limit,
    resident_bytes,
};
pub(crate) use self::native::{disable_huge_pages, exit_with_parent, set_process_name, switch_user};

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt as _, MetadataExt as _};

    use super::*;

    #[test]
    fn both_implementations_find_the_running_program() {
        let inode = |path: std::io::Result<std::path::PathBuf>| path.unwrap().metadata().unwrap().ino();
        assert_eq!(inode(own_executable()), inode(portable::own_executable()));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn only_linux_reports_resident_memory() {
        assert!(resident_bytes().is_some_and(|bytes| (1 << 20..linux::machine_bytes()).contains(&bytes)));
        assert_eq!(portable::resident_bytes(), None);
    }

    #[test]
    fn both_boot_clocks_advance() {
        for clock in [BOOT_CLOCK, portable::BOOT_CLOCK] {
            let start = rustix::time::clock_gettime(clock);
            assert!((0..10_000_000).any(|_| rustix::time::clock_gettime(clock) > start));
        }
    }

    #[test]
    fn dropping_cached_pages_keeps_the_contents() {
        for drop_pages in [drop_cached_pages, portable::drop_cached_pages] {
            let (file, mut read) = (tempfile::tempfile().unwrap(), [0; 4]);
            file.write_all_at(b"kept", 0).unwrap();
            file.sync_data().unwrap();
            drop_pages(&file).unwrap();
            file.read_exact_at(&mut read, 0).unwrap();
            assert_eq!(&read, b"kept");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn portable_memory_size_is_the_one_that_the_kernel_reports() {
        assert_eq!(portable::memory_bytes() >> 20, linux::machine_bytes() >> 20);
    }
}
