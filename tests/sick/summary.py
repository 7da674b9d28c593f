"""Reduces a trial's calls to the figures of the tables."""

import itertools
import math
from collections import Counter
from dataclasses import dataclass

from .caller import Sample

RECOVERY_SECONDS = 15
FAST_SECONDS = 0.05
# Longer than two intervals of the idle caller, so that one lost call is no outage.
MIN_OUTAGE_SECONDS = 0.25


@dataclass(frozen=True)
class Summary:
    """Times are in seconds. A gap is the time between two served calls, and `outage` is the sum of the long gaps."""

    calls: int
    errors: dict[str, int]
    outage: float
    longest_gap: float
    fast_share: float | None
    median: float | None
    p99: float | None

    @property
    def failed(self) -> int:
        return sum(self.errors.values())


def _quantile(ordered: list[float], share: float) -> float | None:
    return ordered[math.ceil(share * len(ordered)) - 1] if ordered else None


def summarize(samples: list[Sample], start: float) -> Summary:
    """Summarizes the calls that finished after `start`. The quantiles cover only those that were served."""
    samples = [sample for sample in samples if sample.finished >= start]
    served = [sample for sample in samples if not sample.error]
    end = max(sample.sent for sample in samples)
    answers = sorted(sample.finished for sample in served if sample.finished < end)
    gaps = [later - earlier for earlier, later in itertools.pairwise([start, *answers, end])]
    late = [sample for sample in samples if sample.sent >= start + RECOVERY_SECONDS]
    fast = sum(not sample.error and sample.latency <= FAST_SECONDS for sample in late)
    latencies = sorted(sample.latency for sample in served)
    return Summary(
        calls=len(samples),
        errors=dict(Counter(sample.error for sample in samples if sample.error)),
        outage=sum(gap for gap in gaps if gap > MIN_OUTAGE_SECONDS),
        longest_gap=max(gaps),
        fast_share=fast / len(late) if late else None,
        median=_quantile(latencies, 0.5),
        p99=_quantile(latencies, 0.99),
    )
