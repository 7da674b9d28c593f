//! Derives a handler's timeout from its caller's `grpc-timeout`.
//!
//! A caller that times out learns only that the node was slow. If the node times out first, it can say why.

use std::time::Duration;

use quorate_proto::timeout;
use tonic::metadata::MetadataMap;

/// Returns the time in which to answer the call, but at most `max`.
pub(super) fn handler_timeout(metadata: &MetadataMap, max: Duration) -> Duration {
    timeout::for_handler(metadata).map_or(max, |timeout| timeout.min(max))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: Duration = Duration::from_secs(8);

    fn with(timeout: &'static str) -> Duration {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", timeout.parse().unwrap());
        handler_timeout(&metadata, MAX)
    }

    #[test]
    fn handler_times_out_before_its_caller() {
        assert_eq!(with("2000000u"), Duration::from_millis(1750));
        assert_eq!(
            [with("4S"), with("4000m"), with("99999999n")],
            [MAX * 7 / 16, MAX * 7 / 16, Duration::from_nanos(87_500_000)]
        );
        assert_eq!([with("1M"), with("99999999H"), handler_timeout(&MetadataMap::new(), MAX)], [MAX; 3]);
    }

    #[test]
    fn malformed_timeouts_are_ignored() {
        for text in ["", "S", "1", "-1S", "123456789S", "1s", "1é"] {
            assert_eq!(with(text), MAX, "{text:?}");
        }
    }
}
