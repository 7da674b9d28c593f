//! Keeps the values that are recorded through the `metrics` facade, and writes them in Prometheus's text format.

use std::collections::HashMap;
use std::fmt::{Display, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use metrics::{Counter, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, SharedString, Unit};

/// The upper bounds of every histogram, in seconds. 0.02 is Envoy's default timeout.
const BOUNDS: [f64; 13] = [0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// The series of one process. Clones share them.
#[derive(Clone, Default)]
pub struct Recorder(Arc<Series>);

#[derive(Default)]
struct Series {
    help: RwLock<HashMap<String, SharedString>>,
    counters: Family<AtomicU64>,
    /// The bits of an `f64` each.
    gauges: Family<AtomicU64>,
    histograms: Family<Buckets>,
}

#[derive(Default)]
struct Family<T>(RwLock<foldhash::HashMap<Key, Arc<T>>>);

#[derive(Default)]
struct Buckets {
    /// The samples up to each bound and above the previous one, and lastly those above all bounds.
    counts: [AtomicU64; BOUNDS.len() + 1],
    /// The bits of an `f64`.
    sum: AtomicU64,
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        self.counts[BOUNDS.partition_point(|bound| *bound < value)].fetch_add(1, Ordering::Relaxed);
        GaugeFn::increment(&self.sum, value);
    }
}

impl<T: Default> Family<T> {
    fn get(&self, key: &Key) -> Arc<T> {
        let found = self.0.read().unwrap_or_else(PoisonError::into_inner).get(key).cloned();
        found.unwrap_or_else(|| {
            Arc::clone(self.0.write().unwrap_or_else(PoisonError::into_inner).entry(key.clone()).or_default())
        })
    }
}

impl Recorder {
    /// Appends every series to `out`.
    pub fn write(&self, out: &mut String) {
        let load = |value: &AtomicU64| value.load(Ordering::Relaxed);
        self.write_family(out, "counter", &self.0.counters, |out, key, value| sample(out, key, "", None, load(value)));
        self.write_family(out, "gauge", &self.0.gauges, |out, key, value| {
            sample(out, key, "", None, f64::from_bits(load(value)));
        });
        self.write_family(out, "histogram", &self.0.histograms, |out, key, buckets| {
            let mut total = 0;
            for (at, count) in buckets.counts.iter().enumerate() {
                total += load(count);
                let bound = BOUNDS.get(at).map_or_else(|| "+Inf".to_owned(), f64::to_string);
                sample(out, key, "_bucket", Some(&bound), total);
            }
            sample(out, key, "_sum", None, f64::from_bits(load(&buckets.sum)));
            sample(out, key, "_count", None, total);
        });
    }

    fn write_family<T>(&self, out: &mut String, kind: &str, family: &Family<T>, write: impl Fn(&mut String, &Key, &T)) {
        let mut series: Vec<_> = family.0.read().unwrap_or_else(PoisonError::into_inner).clone().into_iter().collect();
        series.sort_by(|(a, _), (b, _)| a.name().cmp(b.name()).then_with(|| a.labels().cmp(b.labels())));
        let help = self.0.help.read().unwrap_or_else(PoisonError::into_inner);
        for named in series.chunk_by(|(a, _), (b, _)| a.name() == b.name()) {
            let name = named[0].0.name();
            if let Some(help) = help.get(name) {
                let _ = writeln!(out, "# HELP {name} {help}");
            }
            let _ = writeln!(out, "# TYPE {name} {kind}");
            named.iter().for_each(|(key, value)| write(out, key, value));
        }
    }

    fn describe(&self, name: &KeyName, help: SharedString) {
        self.0.help.write().unwrap_or_else(PoisonError::into_inner).insert(name.as_str().to_owned(), help);
    }
}

fn sample(out: &mut String, key: &Key, suffix: &str, bound: Option<&str>, value: impl Display) {
    let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let labels = key.labels().map(|label| (label.key(), label.value())).chain(bound.map(|bound| ("le", bound)));
    let labels: Vec<_> = labels.map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
    let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
    let _ = writeln!(out, "{}{suffix}{labels} {value}", key.name());
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, help);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, help);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(&name, help);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.0.counters.get(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.0.gauges.get(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.0.histograms.get(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_written_in_the_text_format() {
        let (recorder, mut text) = (Recorder::default(), String::new());
        metrics::with_local_recorder(&recorder, || {
            metrics::describe_counter!("calls_total", "Calls");
            metrics::counter!("calls_total", "by" => "b").increment(2);
            metrics::counter!("calls_total", "by" => "a\"\n").increment(1);
            metrics::counter!("calls_total", "by" => "b").increment(3);
            metrics::gauge!("open").set(1.5);
            [0.5, 0.75, 9.0].into_iter().for_each(|value| metrics::histogram!("seconds").record(value));
        });
        recorder.write(&mut text);
        let start = "# HELP calls_total Calls\n# TYPE calls_total counter\ncalls_total{by=\"a\\\"\\n\"} 1\n\
                     calls_total{by=\"b\"} 5\n# TYPE open gauge\nopen 1.5\n# TYPE seconds histogram\n";
        let end = "seconds_bucket{le=\"0.25\"} 0\nseconds_bucket{le=\"0.5\"} 1\nseconds_bucket{le=\"1\"} 2\n\
                   seconds_bucket{le=\"5\"} 2\nseconds_bucket{le=\"+Inf\"} 3\nseconds_sum 10.25\nseconds_count 3\n";
        assert!(text.starts_with(start) && text.ends_with(end), "{text}");
    }
}
