//! The snapshot sections for anchors, quarters, plans and recorded usage. Each is left out if it would be empty.
//!
//! ```text
//! later options      = list                                     as in the section of the options
//! later past options = (policy:uint  count:uint  options?*)*    likewise
//! plan histories     = (policy:uint  plan history)*             see `shard::plan_codec`
//! assignment head    = secret:16  cursor?
//! assignments        = member*
//! ```
//!
//! The sections of format 3 have the policies [as release 0.2.0 could store them](PolicyDef::at_version_3). These
//! sections replace them.

use std::io;

use super::block::BlockWriter;
use super::past_options::write_past_options;
use super::sections::{ASSIGNMENT_HEAD, ASSIGNMENTS, LATER_OPTIONS, LATER_PAST_OPTIONS, PLAN_HISTORIES};
use crate::codec::fields::{get_key, put_key};
use crate::codec::options::{get_all_options, put_all_options};
use crate::codec::{DecodeError, Reader, put_optional};
use crate::command::Assign;
use crate::ids::PolicyId;
use crate::key::{Fingerprint, TableSecret};
use crate::policy::PolicyDef;
use crate::shard::Shard;
use crate::shard::plan_codec::{get_member, get_plan_history, put_member, put_plan_history};
use crate::table::Key;
use crate::varint::put_uint;

pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    if shard.policy_defs().needs_version_4() {
        put_all_options(&mut blocks.payload, shard.policy_defs());
        blocks.flush(LATER_OPTIONS)?;
    }
    let histories = shard.keys.installed.histories().iter();
    let later = histories.clone().filter(|history| history.past.iter().any(|past| past.policy.needs_version_4()));
    write_past_options(blocks, LATER_PAST_OPTIONS, later, PolicyDef::clone)?;
    for history in histories.filter(|history| !history.plans.is_empty()) {
        put_uint(&mut blocks.payload, history.id.0.into());
        put_plan_history(&mut blocks.payload, &history.plans);
        blocks.flush_if_full(PLAN_HISTORIES)?;
    }
    blocks.flush(PLAN_HISTORIES)?;
    if let Some(secret) = shard.keys.assignments.secret {
        blocks.payload.extend_from_slice(&secret.0);
        put_optional(&mut blocks.payload, shard.keys.assignments.sweep_cursor, put_key);
        blocks.flush(ASSIGNMENT_HEAD)?;
    }
    for (id, member) in shard.keys.assignments.from(Key::default()) {
        put_member(&mut blocks.payload, id.ring, member);
        blocks.flush_if_full(ASSIGNMENTS)?;
    }
    blocks.flush(ASSIGNMENTS)
}

/// Loads one block of a section other than the later past options and keys, strictly whatever the snapshot's label.
/// Returns `false` if it contradicts the earlier sections.
pub(super) fn read(shard: &mut Shard, section: u32, payload: &[u8]) -> Result<bool, DecodeError> {
    let (from, mut is_valid) = (&mut Reader::strict(payload), shard.keys.has_shares());
    while from.left() > 0 {
        is_valid &= match section {
            LATER_OPTIONS => {
                let policies = get_all_options(from, shard.policy_defs())?;
                shard.keys.installed.restore_options(policies)
            }
            PLAN_HISTORIES => {
                let policy = PolicyId(from.uint32("a policy ID")?);
                shard.keys.installed.restore_plans(policy, get_plan_history(from)?, shard.stamp())
            }
            ASSIGNMENT_HEAD => {
                let (secret, cursor) = (TableSecret(from.array()?), from.optional(get_key)?);
                shard.keys.assignments.sweep_cursor = cursor;
                shard.keys.assignments.secret.replace(secret).is_none()
            }
            _ => {
                let (ring, member) = get_member(from)?;
                let hash = |secret: TableSecret| secret.hash(Assign::POLICY, member.assignment.key.as_bytes());
                let id = shard.keys.assignments.secret.map(|secret| Fingerprint { table: hash(secret), ring });
                id.filter(|id| shard.keys.assignments.get(*id).is_none())
                    .map(|id| shard.keys.assignments.put(id, member))
                    .is_some()
            }
        };
    }
    Ok(is_valid)
}
