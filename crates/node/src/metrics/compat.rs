//! The API of earlier releases, as a facade over the current one.

#![allow(deprecated, missing_docs)]

use quorate_core::{Applied, Batch, CommandResult, Index, PolicySet, ShardStep};

use super::ShardMetrics;

renamed! {
    super::DurationHistogram as Durations;
    super::ShardMetrics as Tally;
}

impl ShardMetrics {
    #[doc(hidden)]
    #[deprecated(note = "a node counts its own decisions")]
    pub fn count_applied(&self, index: Index, batch: &Batch, applied: &Applied, in_force: &PolicySet) {
        let steps = batch.groups.iter().map(|group| ShardStep::new(batch.stamp, group.clone().into(), false));
        self.count_steps(index, &steps.collect::<Vec<_>>(), applied, &in_force.clone().into());
    }

    #[doc(hidden)]
    #[deprecated(note = "a node counts its own decisions")]
    pub fn count<'a>(&self, answers: impl Iterator<Item = &'a CommandResult>, in_force: &PolicySet) {
        self.count_verdicts(answers, &in_force.clone().into());
    }
}
