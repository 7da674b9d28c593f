//! The erasures of a history.

use quorate_core::{Answer, Erased};

use super::{History, KEYS, Tally};
use crate::random::Kind;
use crate::subject::{erase_command, key_text};
use crate::subscriber::Subscriber;

impl History {
    pub(super) fn erase(&mut self, tally: &mut Tally) {
        let key = self.random.up_to(KEYS as u64 - 1) as usize;
        let command = erase_command(key).with_force(true);
        let erased = self.subject.shard().billing().erasure(self.t(), &command).unwrap();
        let Subscriber(before) = std::mem::replace(&mut self.subscribers[key], Subscriber::new(&key_text(key)));
        assert_eq!(erased.plan, before.assignment.map(|it| it.plan.to_string()));
        assert_eq!(erased.scheduled, before.scheduled.is_some());
        let had_any = erased != Erased::default();
        assert_eq!(self.operate(command.into()), Answer::Undone(had_any.into()));
        tally.erasures += u64::from(had_any);
        self.revisions[key] += 1;

        for policy in 0..self.policies.len() {
            let unused = self.keys[policy][KEYS].clone();
            let model = &mut self.keys[policy][key];
            let held = erased.policies.iter().find(|it| it.policy == self.policies[policy].name);
            assert_eq!(held.is_some_and(|it| it.overridden), model.overridden().is_some());
            // After a forfeit, a key has usage without being stored.
            assert!(self.has_escrow || held.is_some_and(|it| it.state) == model.has_state(), "{erased:?}");

            // Only a stored key leaves a tombstone. Like a reset, that may not outlast a charge from a larger bucket.
            model.assign_in(None, None, &self.policies[policy], false);
            let is_stored = model.overridden().is_some() || (model.has_state() && unused.is_new());
            let is_bucket = self.kinds[policy] == Kind::TokenBucket;
            self.open.retain(|open| {
                (open.policy, open.key) != (policy, key) || (is_stored && !(is_bucket && open.is_limit_lowered))
            });
            model.erase(&unused);
            self.compare_key(policy, key);
        }
    }
}
