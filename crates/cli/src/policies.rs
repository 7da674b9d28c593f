//! Reads and parses a policy file from disk or standard input, up to a size limit, and explains changes to policies.

use std::io::{self, Read as _};
use std::path::Path;

use quorate_core::policy::file::{self as policy_file, PolicyFile, Problem};
use quorate_core::text::{diagnostics, escape};
use quorate_core::{Algorithm, Cost, Micros, Policy, PolicySpec};

use crate::caps::POLICY_FILE_BYTES;
use crate::human::count;

/// The smallest slice that a client leases: four checks of cost 1.
const SMALLEST_SLICE: u64 = 4;

/// An error from reading or parsing a policy file.
///
/// ```
/// let error = quorate_cli::policies::read("/nowhere/policies.toml".as_ref()).unwrap_err();
/// assert!(error.to_string().starts_with("/nowhere/policies.toml cannot be read: "));
/// ```
#[derive(Debug, thiserror::Error)]
pub enum PolicyFileError {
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
pub fn name(file: &Path) -> String {
    if file.as_os_str() == "-" { "standard input".into() } else { file.display().to_string() }
}

/// Like [`read_specs`], for a file whose policies have no options, such as `escrow` or `calendar`.
///
/// # Errors
/// Also fails if a policy has an option.
pub fn read(file: &Path) -> Result<Vec<Policy>, PolicyFileError> {
    read_with(policy_file::parse, file)
}

/// Like [`read_file`], for a file without overrides.
///
/// # Errors
/// Also fails if the file has an override.
pub fn read_specs(file: &Path) -> Result<Vec<PolicySpec>, PolicyFileError> {
    read_with(policy_file::parse_specs, file)
}

/// Reads and parses a policy file. The path `-` means standard input.
///
/// # Errors
/// Fails if the file is unreadable, too large or invalid. Parse errors include their line numbers.
pub fn read_file(file: &Path) -> Result<PolicyFile, PolicyFileError> {
    read_with(policy_file::parse_file, file)
}

fn read_with<T>(parse: fn(&str, &str) -> Result<T, Vec<Problem>>, file: &Path) -> Result<T, PolicyFileError> {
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
    parse(text, &name).map_err(PolicyFileError::Mistakes)
}

fn bytes(file: &Path) -> io::Result<Vec<u8>> {
    let reader: Box<dyn io::Read> =
        if file.as_os_str() == "-" { Box::new(io::stdin()) } else { Box::new(std::fs::File::open(file)?) };
    let mut bytes = Vec::new();
    reader.take(POLICY_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns a warning if `new` raises a token bucket's capacity from `before`, which adds no tokens to any bucket.
pub(crate) fn raised_capacity_warning(before: u64, new: &Policy) -> Option<String> {
    let Algorithm::TokenBucket { capacity, refill } = new.algorithm else { return None };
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
/// The time to recover a whole limit from which an escrow gets a warning.
const SLOW_RECOVERY: Micros = Micros(86_400 * 1_000_000);

/// Describes the window or refill of a policy whose keys need [`SLOW_RECOVERY`] or more to recover their whole limit.
fn slow_recovery(spec: &PolicySpec) -> Option<String> {
    if let Some(calendar) = &spec.options.calendar {
        return Some(format!("a window of one {}", calendar.period().name()));
    }
    match spec.algorithm {
        Algorithm::FixedWindow { window, .. }
        | Algorithm::SlidingLog { window, .. }
        | Algorithm::SlidingCounter { window, .. } => {
            (window >= SLOW_RECOVERY).then(|| format!("a window of {window}"))
        }
        Algorithm::TokenBucket { capacity, refill } => {
            let times = |units: u64, span: Micros| i128::from(units) * i128::from(span.0);
            let is_slow = times(capacity, refill.period) >= times(refill.units, SLOW_RECOVERY);
            is_slow.then(|| format!("takes a day or more to refill at {refill}"))
        }
        Algorithm::LeakyBucket { .. } => None,
    }
}

/// Returns warnings about an `escrow` or `lease` that is valid but probably a mistake.
pub(crate) fn option_warnings(spec: &PolicySpec) -> Vec<String> {
    let (field, limit) = match spec.algorithm {
        Algorithm::FixedWindow { limit, .. }
        | Algorithm::SlidingLog { limit, .. }
        | Algorithm::SlidingCounter { limit, .. } => ("limit", limit),
        Algorithm::TokenBucket { capacity, .. } => ("capacity", capacity),
        Algorithm::LeakyBucket { .. } => return Vec::new(),
    };
    let mut warnings = Vec::new();
    // A limit of 0 blocks every key on purpose, so neither option matters.
    if limit == 0 {
        return warnings;
    }
    let escrow = spec.options.escrow_units(&spec.algorithm);
    if escrow >= limit {
        warnings.push(format!(
            "the escrow of policy {} ({}) is at least its {field} ({}), so one forfeit would empty every key of a \
             shard; lower the escrow",
            spec.name,
            count(escrow),
            count(limit)
        ));
    } else if let Some(recovery) = slow_recovery(spec).filter(|_| escrow > 0) {
        warnings.push(format!(
            "policy {} has an escrow and {recovery}, so a crash has a lasting cost: a leader's crash takes {} of {} \
             from every key of its shard, and repeated crashes take up to {} from an unused key (more below cluster \
             version 4); remove the escrow if every key must get its whole {field}",
            spec.name,
            count(escrow),
            count(limit),
            count(escrow.saturating_mul(FORFEITED_ESCROWS).min(limit))
        ));
    }
    let lease = spec.options.lease_units(&spec.algorithm);
    for (field, units) in [("lease", lease), ("max_cost", spec.max_cost.unwrap_or(Cost::MAX).get())] {
        if lease > 0 && units < SMALLEST_SLICE {
            warnings.push(format!(
                "the {field} of policy {} ({units}) is below {SMALLEST_SLICE} units, so no client will take a lease; \
                 raise it, or remove the lease",
                spec.name
            ));
        }
    }
    warnings
}
