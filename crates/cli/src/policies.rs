//! Reads and parses a policy file from disk or standard input, up to a size limit, and explains changes to policies.

use std::io::{self, Read as _};
use std::path::Path;

use quorate_core::policy::file::{self as policy_file, PolicyFile, Problem};
use quorate_core::text::{diagnostics, escape};
use quorate_core::{AlgorithmDef, Cost, Micros, PolicyDef};

use crate::caps::POLICY_FILE_BYTES;
use crate::human::count;

/// The smallest slice that a client leases: four checks of cost 1.
const SMALLEST_SLICE: u64 = 4;

/// An error from reading or parsing a policy file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PolicyFileError {
    /// The file could not be read.
    #[error("{name} cannot be read: {source}")]
    Read {
        /// The file's display name.
        name: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file exceeds the size limit, which is far above any realistic policy file.
    #[error("{name} exceeds the maximum size of a policy file ({POLICY_FILE_BYTES} bytes)")]
    TooLarge {
        /// The file's display name.
        name: String,
    },
    /// The file is invalid. Holds every error found.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Mistakes(Vec<Problem>),
}

/// Returns the file's display name: its path, or "standard input" for `-`.
pub(crate) fn name(file: &Path) -> String {
    if file.as_os_str() == "-" { "standard input".into() } else { file.display().to_string() }
}

/// Reads and parses a policy file. The path `-` means standard input.
///
/// # Errors
/// Fails if the file is unreadable, too large or invalid. Parse errors include their line numbers.
pub(crate) fn read_file(file: &Path) -> Result<PolicyFile, PolicyFileError> {
    // Escape the name so that it cannot break an error message across lines.
    let name = escape::line(&name(file)).into_owned();
    let bytes = match bytes(file) {
        Ok(bytes) if bytes.len() as u64 > POLICY_FILE_BYTES => return Err(PolicyFileError::TooLarge { name }),
        Ok(bytes) => bytes,
        Err(source) => return Err(PolicyFileError::Read { name, source }),
    };
    let text = diagnostics::text(&bytes).map_err(|not| {
        PolicyFileError::Mistakes(vec![Problem { file: name.clone(), line: not.line, message: not.to_string() }])
    })?;
    policy_file::parse_file(text, &name).and_then(|file| file.with_retention(&name)).map_err(PolicyFileError::Mistakes)
}

/// Returns the policies to write if `file`, which is called `name`, is applied on top of `active`.
pub(crate) fn merged(file: &PolicyFile, active: &[PolicyDef], name: &str) -> Result<Vec<PolicyDef>, PolicyFileError> {
    file.merged_with(active, name).map_err(PolicyFileError::Mistakes)
}

fn bytes(file: &Path) -> io::Result<Vec<u8>> {
    let reader: Box<dyn io::Read> =
        if file.as_os_str() == "-" { Box::new(io::stdin()) } else { Box::new(std::fs::File::open(file)?) };
    let mut bytes = Vec::new();
    reader.take(POLICY_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns a warning if `new` raises a token bucket's capacity from `before`, which adds no tokens to any bucket.
pub(crate) fn raised_capacity_warning(before: u64, new: &PolicyDef) -> Option<String> {
    let AlgorithmDef::TokenBucket { capacity, refill } = new.algorithm else { return None };
    (capacity > before).then(|| {
        format!(
            "the capacity of policy {} rises from {} to {}, but existing buckets keep their level and fill up at the \
             refill rate ({refill}); only a key that is new, full or reset gets the new capacity at once",
            new.name,
            count(before),
            count(capacity)
        )
    })
}

/// The most escrows that forfeits take from an unused key.
const FORFEITED_ESCROWS: u64 = 3;
/// The requests that a browser sends at once. A smaller escrow leaves a part of each such burst waiting for a commit.
const BURST_REQUESTS: u64 = 6;
/// The longest time to recover a whole limit for which an escrow is recommended.
const QUICK_RECOVERY: Micros = Micros(60 * 1_000_000);
/// The time to recover a whole limit from which an escrow gets a warning.
const SLOW_RECOVERY: Micros = Micros(86_400 * 1_000_000);

/// Describes the window or refill of a policy whose keys need [`SLOW_RECOVERY`] or more to recover their whole limit.
fn slow_recovery(algorithm: &AlgorithmDef) -> Option<String> {
    match (algorithm.calendar(), algorithm.rate()) {
        (Some(calendar), _) => Some(format!("a window of one {}", calendar.period().name())),
        _ if algorithm.recovery_time() < SLOW_RECOVERY => None,
        (_, Some(refill)) => Some(format!("takes a day or more to refill at {refill}")),
        _ => Some(format!("a window of {}", algorithm.recovery_time())),
    }
}

/// Returns warnings about settings that are valid but probably a mistake.
pub(crate) fn option_warnings(policy: &PolicyDef) -> Vec<String> {
    let (field, limit) = policy.algorithm.units();
    let mut warnings = policy.combination_warnings();
    // A limit of 0 blocks every key on purpose, so the size of its escrow or lease does not matter.
    if limit == 0 {
        return warnings;
    }
    let escrow = policy.escrow_units();
    if escrow >= limit {
        warnings.push(format!(
            "the escrow of policy {} ({}) is at least its {field} ({}), so one forfeit would empty every key of a \
             shard; lower the escrow",
            policy.name,
            count(escrow),
            count(limit)
        ));
    } else if let Some(recovery) = slow_recovery(&policy.algorithm).filter(|_| escrow > 0) {
        warnings.push(format!(
            "policy {} has an escrow and {recovery}, so a crash has a lasting cost: a leader's crash under traffic takes \
             {} of {} from every key of its shard, and repeated crashes take up to {} from an unused key; \
             remove the escrow if every key must get its whole {field}",
            policy.name,
            count(escrow),
            count(limit),
            count(escrow.saturating_mul(FORFEITED_ESCROWS).min(limit))
        ));
    } else if (1..BURST_REQUESTS).contains(&escrow) && !policy.caller_limit {
        let recovers_soon = policy.algorithm.recovery_time() <= QUICK_RECOVERY;
        let advice = if recovers_soon && limit > BURST_REQUESTS * FORFEITED_ESCROWS {
            format!("raise it to {BURST_REQUESTS} or more, or remove it")
        } else {
            "remove it, as a crash would cost too much with a larger one".to_owned()
        };
        warnings.push(format!(
            "the escrow of policy {} ({escrow} of {}) is too small to help: a browser sends {BURST_REQUESTS} requests at \
             once, and those beyond the escrow wait for the disks, with the checks that are sent beside them; {advice}",
            policy.name,
            count(limit)
        ));
    }
    let lease = policy.lease_units();
    for (field, units) in [("lease", lease), ("max_cost", policy.max_cost.unwrap_or(Cost::MAX).get())] {
        if lease > 0 && units < SMALLEST_SLICE {
            warnings.push(format!(
                "the {field} of policy {} ({units}) is below {SMALLEST_SLICE} units, so no client will take a lease; \
                 raise it, or remove the lease",
                policy.name
            ));
        }
    }
    warnings
}
