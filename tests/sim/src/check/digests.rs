//! *Digest equality*: replicas that have applied as much are the same, and the same as a shard that applied the [`whole`](super::whole)
//! log in one go. So it is with what the nodes hold that the cluster has agreed on.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::ShardId;
use quorate_node::control::ControlState;

use super::Found;
use super::whole::Whole;
use crate::net::Machine;
use crate::tap::Seen;

/// What a machine's node holds of the control group's state: the same as all others that have come as far. Each change makes one of these
/// three numbers greater.
pub fn agreed(seen: &mut Seen, machine: Machine, state: Arc<ControlState>) -> Found {
    let reached = (state.epoch, state.policies.version, state.cluster_version);
    let (first, known) = seen.agreed.entry(reached).or_insert_with(|| (machine, Arc::clone(&state)));
    if *known == state {
        return Ok(());
    }
    Err(format!("machines {first} and {machine} have both come to {reached:?}, and hold {known:?} and {state:?}"))
}

/// Holds every sighting against the whole log.
pub fn check(seen: &Seen, wholes: &BTreeMap<ShardId, Whole>) -> Found {
    for ((group, index), sightings) in &seen.digests {
        let whole = group.shard().and_then(|shard| wholes.get(&shard));
        let Some(digest) = whole.and_then(|whole| whole.digests.get(index)) else { continue };
        if let Some(other) = sightings.iter().find(|sighting| sighting.digest != digest.0) {
            let who = other.machine.map_or("a backup".to_owned(), |machine| format!("machine {machine}"));
            return Err(format!("{who} is not what the log makes of {group} at {index}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_that_have_agreed_on_something_else_are_found() {
        let (mut seen, state) = (Seen::default(), ControlState::default());
        let mut other = state.clone();
        other.name = "other".to_owned();
        assert_eq!(agreed(&mut seen, 0, Arc::new(state.clone())), Ok(()));
        assert_eq!(agreed(&mut seen, 1, Arc::new(state)), Ok(()));
        assert!(agreed(&mut seen, 2, Arc::new(other.clone())).is_err());
        other.cluster_version += 1;
        assert_eq!(agreed(&mut seen, 2, Arc::new(other)), Ok(()));
    }
}
