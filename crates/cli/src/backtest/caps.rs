//! The size limits of a backtest, which keep its memory independent of the length of its input.

/// Maximum size of the records that are sorted in memory at once.
pub(super) const SORT_RUN_BYTES: usize = 32 << 20;
/// Maximum size of the per-key denial counts in memory. Counts beyond it go to a temporary file.
pub(super) const DENIED_KEY_BYTES: usize = 32 << 20;
/// Maximum number of nested wrappers around a log's lines.
pub(super) const WRAPPERS: usize = 4;
/// Number of keys that a summary shows as a sample.
pub(super) const SAMPLE_KEYS: usize = 5;
/// Maximum number of bars in a chart.
pub(super) const CHART_BARS: usize = 180;
/// Number of most-denied keys that are kept for each policy.
pub(super) const TOP_KEYS: usize = 15;
/// Number of slots in the filter with which the search for a limit skips keys that stay below it.
pub(super) const PEAK_SLOTS: usize = 1 << 20;
