//! Size limits and intervals.

use std::time::Duration;

/// Maximum size of a PEM file. A system's bundle of public CAs has about 250 KB.
pub(crate) const FILE_BYTES: u64 = 4 << 20;
/// Maximum length of the name in a certificate: that of a DNS name.
pub(crate) const NAME_BYTES: usize = 253;
/// Maximum number of policy patterns in a certificate.
pub(crate) const PATTERNS: usize = 64;
/// Maximum length of a policy pattern.
pub(crate) const PATTERN_BYTES: usize = 128;
/// Maximum number of a peer's host names that an error lists.
pub(crate) const LISTED_HOSTS: usize = 8;
/// How often a watch compares the files with those in use.
pub(crate) const WATCH_INTERVAL: Duration = Duration::from_secs(1);
