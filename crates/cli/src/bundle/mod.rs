//! The archive of `quorate debug bundle`.
//!
//! Invariant: the archive holds no secret and no key text, because the calls that return them are never made: those
//! for overrides, hot keys, tokens, backups and the audit log. The nodes filter their own warnings. Nor does it hold
//! this tool's own options, apart from the endpoints.

mod collect;

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use quorate_core::text::escape;
use serde::Serialize;

pub(crate) use self::collect::collect;
use crate::exit::Failure;
use crate::output::View;

/// The files of an archive.
#[derive(Debug, Default)]
pub(crate) struct Bundle {
    /// Each file's path in the archive's directory, and its contents.
    files: Vec<(String, String)>,
    pub(crate) missing: Vec<Missing>,
    /// The failure of the status request if no node gave any answer.
    pub(crate) failure: Option<Failure>,
}

/// A part that could not be collected.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Missing {
    pub(crate) part: String,
    pub(crate) reason: String,
}

/// The output of `debug bundle`.
#[derive(Debug, Serialize)]
pub(crate) struct BundleView {
    pub(crate) file: String,
    pub(crate) files: Vec<String>,
    pub(crate) missing: Vec<Missing>,
}

impl View for BundleView {
    fn table(&self) -> String {
        let count = self.files.len();
        format!("wrote {} with {count} file{}\n", escape::line(&self.file), if count == 1 { "" } else { "s" })
    }
}

impl Bundle {
    fn add(&mut self, path: impl Into<String>, contents: String) {
        self.files.push((path.into(), contents));
    }

    fn add_json(&mut self, path: &str, value: &impl Serialize) {
        match serde_json::to_string_pretty(value) {
            Ok(json) => self.add(path, json + "\n"),
            Err(error) => self.miss(path, error.to_string()),
        }
    }

    /// Adds a view as `{name}.txt` and `{name}.json`.
    fn add_view(&mut self, name: &str, view: &impl View) {
        self.add(format!("{name}.txt"), escape::lines(&view.table()).into_owned());
        self.add_json(&format!("{name}.json"), view);
    }

    fn miss(&mut self, part: impl Into<String>, reason: String) {
        self.missing.push(Missing { part: part.into(), reason });
    }

    pub(crate) fn paths(&self) -> Vec<String> {
        self.files.iter().map(|(path, _)| path.clone()).collect()
    }

    /// Writes the files as a gzipped tar archive, in a directory that is named after `time`.
    pub(crate) fn write<W: Write>(&self, to: W, time: Timestamp) -> io::Result<W> {
        let mut archive = tar::Builder::new(GzEncoder::new(to, Compression::default()));
        for (path, contents) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(contents.len() as u64);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(time.as_second().max(0).unsigned_abs());
            archive.append_data(&mut header, format!("{}/{path}", name(time)), contents.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}

/// Returns the name of a bundle that is collected at `time`.
pub(crate) fn name(time: Timestamp) -> String {
    time.strftime("quorate-debug-%Y%m%dT%H%M%SZ").to_string()
}
