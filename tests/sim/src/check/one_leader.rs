//! Checker `one leader a term`: at most one node sends appends in each term of a group.

use quorate_core::{GroupId, NodeId};

use super::observations::Observations;

/// Checks an append that `node` sent in `term`. Returns whether it is the first append of that term.
pub fn append(seen: &mut Observations, group: GroupId, term: u64, node: NodeId) -> Result<bool, String> {
    match seen.leaders.insert((group, term), node) {
        None => Ok(true),
        Some(before) if before == node => Ok(false),
        Some(before) => Err(format!("both {before} and {node} lead {group} in term {term}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_leader_in_a_term_is_a_violation() {
        let mut seen = Observations::default();
        assert_eq!(append(&mut seen, GroupId(1), 4, NodeId(1)), Ok(true));
        assert_eq!(append(&mut seen, GroupId(1), 4, NodeId(1)), Ok(false));
        assert_eq!(append(&mut seen, GroupId(2), 4, NodeId(2)), Ok(true));
        let found = append(&mut seen, GroupId(1), 4, NodeId(3)).map(|_| ());
        assert_eq!(found.unwrap_err(), "both n1 and n3 lead g1 in term 4");
    }
}
