//! A `metrics` recorder that lets tests read the client's metrics.
//!
//! The `metrics` facade has one global recorder, so it is shared by the whole process and never reset.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit};

/// All recorded values, keyed by `name label=value label=value` with the labels sorted.
#[derive(Clone, Debug, Default)]
pub struct TestRecorder {
    all: Arc<Mutex<BTreeMap<String, Arc<AtomicU64>>>>,
}

/// A histogram that only counts its samples.
#[derive(Debug)]
struct Times(Arc<AtomicU64>);

impl TestRecorder {
    /// Returns the process's recorder, installing it on first use.
    ///
    /// # Panics
    ///
    /// Panics if another recorder is already installed.
    pub fn here() -> &'static TestRecorder {
        static HERE: OnceLock<TestRecorder> = OnceLock::new();
        HERE.get_or_init(|| {
            let counted = TestRecorder::default();
            metrics::set_global_recorder(counted.clone()).expect("no other recorder is installed");
            counted
        })
    }

    /// Returns the values of the counter `name`, or the sample counts of the histogram `name`, by label set.
    pub fn of(&self, name: &str) -> BTreeMap<String, u64> {
        let all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        let of_name = |(key, count): (&String, &Arc<AtomicU64>)| {
            let labels = key.strip_prefix(name)?.strip_prefix(' ')?;
            Some((labels.to_owned(), count.load(Ordering::Acquire)))
        };
        all.iter().filter_map(of_name).collect()
    }

    /// Returns the value of a gauge without labels, or 0 if it was never set.
    pub fn level(&self, name: &str) -> f64 {
        f64::from_bits(self.cell(name.to_owned()).load(Ordering::Acquire))
    }

    fn cell(&self, name: String) -> Arc<AtomicU64> {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(all.entry(name).or_default())
    }

    fn register(&self, key: &Key) -> Arc<AtomicU64> {
        let mut labels: Vec<_> = key.labels().map(|label| format!(" {}={}", label.key(), label.value())).collect();
        labels.sort();
        self.cell(format!("{}{}", key.name(), labels.concat()))
    }
}

impl Recorder for TestRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.register(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.register(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(Arc::new(Times(self.register(key))))
    }
}

impl HistogramFn for Times {
    fn record(&self, _: f64) {
        self.0.fetch_add(1, Ordering::Release);
    }
}
