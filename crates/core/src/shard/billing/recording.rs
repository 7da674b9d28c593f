//! Starts a key's [usage record](crate::limit::UsageRecord), from the text that comes with a command.

use std::sync::Arc;

use crate::answer::{Answer, Receipt};
use crate::command::Named;
use crate::limit::UsageRecord;
use crate::shard::Shard;
use crate::shard::keys::shares::Budget;
use crate::shard::keys::states::Loaded;
use crate::units::Stamp;

impl Shard {
    /// Executes a command, and gives each of its keys that has usage a record.
    pub(in crate::shard) fn execute_named(&mut self, named: &Named, receipt: &Receipt) -> Answer {
        let (_, answer) = self.execute(&named.command, receipt);
        let Answer::Decision(decision) = &answer else { return answer };
        // A settlement has no text, and may be the first to charge a key.
        let settles_until = match named.command.as_check().and_then(|command| command.kind().ttl()) {
            Some(ttl) if decision.allowed => self.stamp().saturating_add(ttl),
            _ => Stamp(0),
        };
        for ((policy, key), name) in named.command.keys().zip(&named.names) {
            let (Some(name), Ok(resolved)) = (name, self.keys.resolve_key(policy, key)) else { continue };
            let at = resolved.policy_index;
            let entry = self.keys.table().get(resolved.key);
            let starts_tracking =
                self.keys.tracks_totals() && entry.as_ref().is_none_or(|it| it.state.running().is_none());
            // A debt has started the record.
            let lacks_name = self.keys.installed.policy(at).credits
                && entry.as_ref().and_then(|it| it.state.record()).is_some_and(|it| it.name.len() < name.len());
            let has_record = entry.map(|entry| entry.state.record().is_some());
            // Every charge has secured the space for its record.
            let is_charged = decision.limits.iter().any(|it| it.policy == policy && it.charged && it.cost.get() > 0);
            let fits = || self.keys.admits(Budget::LogBytes, at, self.keys.log_growth(&resolved, false));
            let is_needed = match has_record {
                Some(true) => settles_until > Stamp(0) || starts_tracking || lacks_name,
                Some(false) => is_charged || fits(),
                None => settles_until > Stamp(0) && self.keys.admits_key(at) && fits(),
            };
            if is_needed && self.keys.installed.policy(at).record_usage {
                let Loaded { mut state, origin } = self.keys.load(&resolved);
                let annotated = state.annotate();
                let record = annotated.record.get_or_insert_with(|| UsageRecord::new(Arc::clone(name)));
                if lacks_name {
                    record.name = Arc::clone(name);
                }
                annotated.refundable_until = annotated.refundable_until.max(settles_until);
                if starts_tracking {
                    let limit = self.keys.effective(&resolved);
                    limit.track(&mut state, self.stamp());
                    limit.count(&mut state, self.stamp(), 0, Some(receipt.position()));
                }
                self.keys.store(&resolved, state, origin);
            }
        }
        answer
    }
}
