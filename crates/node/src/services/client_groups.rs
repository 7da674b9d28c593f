//! Counts a client that has policy patterns only under the policies that match them.
//!
//! Clients with the same patterns form a group. A policy's count is the number of all clients, less the groups that
//! cannot use the policy. So a client that is in no known group counts under every policy, and errors stay on the high
//! side.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use quorate_core::PolicyDefs;
use quorate_proto::v1;

use super::client_count::round_up;
use crate::auth::Scope;
use crate::caps;

/// Adds up groups with the same patterns, and returns the [largest](caps::CLIENT_GROUPS).
pub(crate) fn sum(groups: impl IntoIterator<Item = v1::ClientGroup>) -> Vec<v1::ClientGroup> {
    let mut sums: BTreeMap<Vec<String>, u64> = BTreeMap::new();
    for group in groups {
        let sum = sums.entry(group.patterns).or_default();
        *sum = sum.saturating_add(group.clients);
    }
    let mut groups: Vec<_> =
        sums.into_iter().map(|(patterns, clients)| v1::ClientGroup { patterns, clients }).collect();
    groups.sort_by_key(|group| Reverse(group.clients));
    groups.truncate(caps::CLIENT_GROUPS);
    groups
}

/// The numbers that a topology update has about clients.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Counts {
    /// The highest number under any policy.
    pub(super) live_clients: u64,
    /// The policies with another number.
    pub(super) policy_clients: Vec<v1::PolicyClients>,
}

impl Counts {
    /// Returns the counts for `all` clients, of which `groups` have patterns.
    pub(super) fn new(all: u64, groups: &[v1::ClientGroup], policies: &PolicyDefs) -> Counts {
        if groups.is_empty() {
            return Counts { live_clients: round_up(all), policy_clients: Vec::new() };
        }
        let groups: Vec<(Scope, u64)> =
            groups.iter().map(|group| (Scope::new(&group.patterns), group.clients)).collect();
        let count = |name: &str| {
            let others = groups.iter().filter(|(scope, _)| !scope.covers(name));
            // A client that is reconnecting may be missing, and 0 would leave it no share.
            round_up(others.fold(all, |rest, (_, clients)| rest.saturating_sub(*clients)).max(1))
        };
        Counts::of(policies.iter().map(|policy| (policy.id.0, count(&policy.name))), round_up(all))
    }

    /// Groups the policies by their counts. `otherwise` is the number of live clients if none of them is above 0.
    fn of(counts: impl Iterator<Item = (u32, u64)>, otherwise: u64) -> Counts {
        let mut by_count: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
        counts.for_each(|(policy, count)| by_count.entry(count).or_default().push(policy));
        let highest = by_count.last_entry().filter(|entry| *entry.key() > 0);
        let live_clients = highest.map_or(otherwise, |entry| entry.remove_entry().0);
        let policy_clients = by_count.into_iter().map(|(clients, policies)| v1::PolicyClients { clients, policies });
        Counts { live_clients, policy_clients: policy_clients.collect() }
    }
}

/// Rewrites the counts of `update` for a client that may use only `scope`. `policies` yields each ID and name.
///
/// A client that ignores `policy_clients` divides every limit by `live_clients`, so that is the highest count within the scope.
pub(super) fn restrict<'a>(
    update: &mut v1::TopologyUpdate,
    scope: &Scope,
    policies: impl Iterator<Item = (u32, &'a str)>,
) {
    if !scope.is_limited() || update.live_clients == 0 {
        return;
    }
    let listed = update.policy_clients.iter().flat_map(|one| one.policies.iter().map(|policy| (*policy, one.clients)));
    let (listed, unlisted): (HashMap<u32, u64>, _) = (listed.collect(), update.live_clients);
    let count = |(id, name)| (id, if scope.covers(name) { listed.get(&id).copied().unwrap_or(unlisted) } else { 0 });
    Counts { live_clients: update.live_clients, policy_clients: update.policy_clients } =
        Counts::of(policies.map(count), unlisted);
}

#[cfg(test)]
mod tests {
    use quorate_core::{AlgorithmDef, Micros, PolicyDef, PolicyId, PolicyVersion};

    use super::*;

    fn group(pattern: &str, clients: u64) -> v1::ClientGroup {
        v1::ClientGroup { patterns: vec![pattern.to_owned()], clients }
    }

    fn policies() -> PolicyDefs {
        let window = AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) };
        let policy = |(id, name)| PolicyDef::new(name, window.clone()).with_id(PolicyId(id));
        PolicyDefs::new(PolicyVersion(1), (1..).zip(["shop-cart", "shop-login", "billing", "other"]).map(policy))
    }

    fn listed(policy_clients: &[v1::PolicyClients]) -> Vec<(u64, &[u32])> {
        policy_clients.iter().map(|one| (one.clients, &one.policies[..])).collect()
    }

    #[test]
    fn client_with_patterns_counts_only_under_matching_policies() {
        let groups = [group("shop-*", 10), group("billing", 3), group("*-login", 1)];
        let counts = Counts::new(16, &groups, &policies());
        assert_eq!(counts.live_clients, 13);
        assert_eq!(listed(&counts.policy_clients), [(2, &[4][..]), (5, &[3]), (12, &[1])]);
        assert_eq!(Counts::new(17, &[], &policies()), Counts { live_clients: 18, policy_clients: Vec::new() });
        assert_eq!(Counts::new(14, &groups, &PolicyDefs::default()).live_clients, 14);
    }

    #[test]
    fn client_gets_the_highest_count_in_its_scope_and_no_share_outside() {
        let all = policies();
        let Counts { live_clients, policy_clients } =
            Counts::new(15, &[group("shop-*", 10), group("billing", 3)], &all);
        let restricted = |pattern: &str| {
            let policy_clients = policy_clients.clone();
            let mut update = v1::TopologyUpdate { live_clients, policy_clients, ..Default::default() };
            let names = all.iter().map(|policy| (policy.id.0, &*policy.name));
            restrict(&mut update, &Scope::new(&[pattern.to_owned()]), names);
            update
        };
        let (billing, nothing) = (restricted("billing"), restricted("new-*"));
        assert_eq!((billing.live_clients, listed(&billing.policy_clients)), (5, vec![(0, &[1, 2, 4][..])]));
        assert_eq!((nothing.live_clients, listed(&nothing.policy_clients)), (12, vec![(0, &[1, 2, 3, 4][..])]));
    }

    #[test]
    fn only_the_largest_groups_are_kept() {
        let small = (0..caps::CLIENT_GROUPS).map(|number| group(&format!("a{number}"), 1));
        let sums = sum(small.chain([group("z", 1), group("z", 1)]));
        assert_eq!((sums.len(), &sums[0]), (caps::CLIENT_GROUPS, &group("z", 2)));
    }
}
