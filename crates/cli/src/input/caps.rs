//! The size limits of the readers of files.

/// Maximum length of a line, and of a CSV record that spans several lines.
pub(crate) const LOG_LINE_BYTES: usize = 1 << 20;
/// The size to which any gzip file may unpack.
pub(crate) const GZIP_BYTES: u64 = 1 << 30;
/// Maximum ratio of unpacked to packed size beyond [`GZIP_BYTES`]. It bounds the time and the temporary files that a
/// small file can take.
pub(crate) const GZIP_RATIO: u64 = 200;
/// Maximum number of lines from which a log's format and fields are detected.
pub(crate) const SAMPLE_LINES: usize = 200;
/// Maximum total size of those lines.
pub(crate) const SAMPLE_BYTES: usize = 4 << 20;
/// Maximum number of fields that detection considers.
pub(crate) const SAMPLE_FIELDS: usize = 1024;
/// Maximum length of the path of a JSON field. A longer one is ignored, because each field below it would repeat it.
pub(crate) const FIELD_PATH_BYTES: usize = 256;
/// Maximum number of field or policy names in one message.
pub(crate) const LISTED_NAMES: usize = 40;
/// Maximum number of characters that a message quotes from the input.
pub(crate) const QUOTED_CHARS: usize = 80;
