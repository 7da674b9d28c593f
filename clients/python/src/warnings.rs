//! The Rust client's warnings about the set-up, on their way to the logger `quorate`.
//!
//! The background thread must not take the GIL, so warnings wait in a few slots until a Python thread [flushes](flush)
//! them. Nothing waits for a slot's lock: a child that inherits a locked slot only has one slot less.

use std::fmt::{Debug, Write as _};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::prelude::*;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

const TARGET: &str = "quorate_client::setup";
/// A warning that finds no free slot is dropped. The client repeats it while its cause lasts.
const MAX_PENDING: usize = 32;

static PENDING: [Mutex<Option<Warning>>; MAX_PENDING] = [const { Mutex::new(None) }; MAX_PENDING];
static HAS_PENDING: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
struct Warning {
    process_id: u32,
    message: String,
    fields: String,
}

impl Visit for Warning {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a `String` cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}

struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target() == TARGET
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::WARN)
    }

    fn event(&self, event: &Event<'_>) {
        let mut warning = Warning { process_id: std::process::id(), ..Warning::default() };
        event.record(&mut warning);
        if let Some(mut slot) = PENDING.iter().filter_map(|slot| slot.try_lock().ok()).find(|slot| slot.is_none()) {
            *slot = Some(warning);
        }
        HAS_PENDING.store(true, Ordering::Release);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Starts collecting warnings. The module has its own copy of `tracing`, so no other library is affected.
pub(crate) fn collect() {
    // This fails only if the module is initialized again.
    let _ = tracing::subscriber::set_global_default(Collector);
}

/// Logs the pending warnings of this process.
pub(crate) fn flush(py: Python<'_>) {
    if !HAS_PENDING.load(Ordering::Relaxed) || !HAS_PENDING.swap(false, Ordering::Acquire) {
        return;
    }
    let pending = PENDING.iter().filter_map(|slot| slot.try_lock().ok()?.take());
    for Warning { message, fields, .. } in pending.filter(|warning| warning.process_id == std::process::id()) {
        let logger = py.import("quorate._log").and_then(|module| module.getattr("logger"));
        if let Err(error) = logger.and_then(|logger| logger.call_method1("warning", ("%s;%s", message, fields))) {
            error.write_unraisable(py, None);
        }
    }
}
