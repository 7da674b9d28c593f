//! Checker `digests`: replicas at the same applied index have the same state, which equals that of a shard that applied
//! the [`whole`](super::whole) log without interruption. The nodes' copies of the control state must also match.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::ShardId;
use quorate_node::internals::control::ControlState;

use super::CheckResult;
use super::observations::Observations;
use super::whole::Whole;
use crate::common::layout::MachineId;

/// Checks that a node's control state equals every other observed state with the same epoch, policy version, audit
/// sequence number and command version. Every change to the state increases one of those numbers.
pub fn agreed(seen: &mut Observations, machine: MachineId, state: Arc<ControlState>) -> CheckResult {
    let reached = (state.epoch, state.policy_defs().version(), state.audit_sequence(), state.cluster_version);
    let (first, known) = seen.agreed.entry(reached).or_insert_with(|| (machine, Arc::clone(&state)));
    if *known == state {
        return Ok(());
    }
    Err(format!("machines {first} and {machine} have different control states at {reached:?}: {known:?} and {state:?}"))
}

/// Checks every observed digest against the digest from applying the whole log.
pub fn check(seen: &Observations, wholes: &BTreeMap<ShardId, Whole>) -> CheckResult {
    for ((group, index), samples) in &seen.digests {
        let whole = group.shard().and_then(|shard| wholes.get(&shard));
        let Some(digest) = whole.and_then(|whole| whole.digests.get(index)) else { continue };
        if let Some(other) = samples.iter().find(|sample| sample.digest != digest.0) {
            let source = other.machine.map_or("a backup".to_owned(), |machine| format!("machine {machine}"));
            return Err(format!(
                "the digest of {group} at index {index} in {source} differs from that of the replayed log"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_control_states_at_same_version_are_a_violation() {
        let (mut seen, state) = (Observations::default(), ControlState::default());
        let mut other = state.clone();
        other.name = "other".to_owned();
        assert_eq!(agreed(&mut seen, 0, Arc::new(state.clone())), Ok(()));
        assert_eq!(agreed(&mut seen, 1, Arc::new(state)), Ok(()));
        assert!(agreed(&mut seen, 2, Arc::new(other.clone())).is_err());
        other.cluster_version += 1;
        assert_eq!(agreed(&mut seen, 2, Arc::new(other)), Ok(()));
    }
}
