//! The snapshot sections for anchors, quarters, plans and recorded usage. Each is left out if it would be empty.
//!
//! ```text
//! later options      = list                                     as in the section of the options
//! later past options = (policy:uint  count:uint  options?*)*    likewise
//! plan histories     = (policy:uint  plan history)*             see `shard::billing::plan_codec`
//! assignment head    = secret:16  cursor?
//! assignments        = member*
//! final options, final past options                             like the later ones            version 5
//! member sweep       = round                                                                   version 5
//! timelines          = (member  timeline)*                      replaces any earlier member    version 5
//! scoped timelines                                              likewise                       version 6
//! credit options, credit past options                           like the later ones            version 6
//! ```
//!
//! The sections of format 3 have the policies [as version 3 stores them](PolicyDef::at_version). These
//! sections replace them, and those of formats 5 and 6 do so again.

use std::io;

use super::block::BlockWriter;
use super::past_options::write_past_options;
use super::sections::{ASSIGNMENT_HEAD, ASSIGNMENTS, LATER_OPTIONS, LATER_PAST_OPTIONS, PLAN_HISTORIES};
use super::sections::{CREDIT_OPTIONS, CREDIT_PAST_OPTIONS};
use super::sections::{FINAL_OPTIONS, FINAL_PAST_OPTIONS, MEMBER_SWEEP, TIMELINES, get_round, put_round};
use crate::codec::fields::{get_key, put_key};
use crate::codec::options::{get_all_options, put_all_options};
use crate::codec::{DecodeError, Reader, put_optional};
use crate::command::Assign;
use crate::ids::PolicyId;
use crate::key::{Fingerprint, TableSecret};
use crate::policy::PolicyDef;
use crate::policy::PolicyDefs;
use crate::shard::Shard;
use crate::shard::billing::plan_codec::{get_member, get_plan_history, put_member, put_plan_history};
use crate::shard::billing::plan_codec::{get_timeline, put_timeline};
use crate::table::Key;
use crate::varint::put_uint;
use crate::version::ShardVersion;

/// Writes the present and past options as `version` stores them, if the sections of the `earlier` version lack any.
fn write_options(
    blocks: &mut BlockWriter<'_>,
    shard: &Shard,
    [present, past]: [u32; 2],
    [earlier, version]: [ShardVersion; 2],
) -> io::Result<()> {
    let needs = |policy: &PolicyDef| policy.at_version(version) != policy.at_version(earlier);
    if shard.policy_defs().iter().any(needs) {
        let policies = shard.policy_defs().iter().map(|policy| policy.at_version(version));
        put_all_options(&mut blocks.payload, &PolicyDefs::new(shard.policy_version(), policies));
        blocks.flush(present)?;
    }
    let histories = shard.keys.installed.histories().iter();
    write_past_options(blocks, past, histories.filter(|it| it.past.iter().any(|past| needs(&past.policy))), version)
}

/// Writes the options of version 6 and later.
pub(super) fn write_credit_options(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    let versions = [ShardVersion::V5, ShardVersion::NEWEST];
    write_options(blocks, shard, [CREDIT_OPTIONS, CREDIT_PAST_OPTIONS], versions)
}

pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    let sections = [LATER_OPTIONS, LATER_PAST_OPTIONS];
    write_options(blocks, shard, sections, [ShardVersion::V3, ShardVersion::V4])?;
    let histories = shard.keys.installed.histories().iter();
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
    for (id, member) in shard.keys.assignments.from(Key::default()).filter(|(_, member)| member.current().is_some()) {
        put_member(&mut blocks.payload, id.ring, member);
        blocks.flush_if_full(ASSIGNMENTS)?;
    }
    blocks.flush(ASSIGNMENTS)
}

/// Writes the sections of format 5.
pub(super) fn write_final(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    let sections = [FINAL_OPTIONS, FINAL_PAST_OPTIONS];
    write_options(blocks, shard, sections, [ShardVersion::V4, ShardVersion::V5])?;
    if shard.keys.sweep.members != Default::default() {
        put_round(&mut blocks.payload, &shard.keys.sweep.members);
        blocks.flush(MEMBER_SWEEP)?;
    }
    write_timelines(blocks, shard, TIMELINES)
}

/// Writes the timelines that belong in `section`. Those that need version 6 have their own.
pub(super) fn write_timelines(blocks: &mut BlockWriter<'_>, shard: &Shard, section: u32) -> io::Result<()> {
    for (id, member) in shard.keys.assignments.from(Key::default()) {
        if let Some(timeline) = &member.timeline
            && timeline.needs_version_6() != (section == TIMELINES)
        {
            put_member(&mut blocks.payload, id.ring, member);
            put_timeline(&mut blocks.payload, timeline);
            blocks.flush_if_full(section)?;
        }
    }
    blocks.flush(section)
}

/// Loads one block of a section other than the later past options and keys, strictly whatever the snapshot's label.
/// Returns `false` if it contradicts the earlier sections.
pub(super) fn read(shard: &mut Shard, section: u32, payload: &[u8]) -> Result<bool, DecodeError> {
    let from = &mut Reader::strict(payload);
    let mut is_valid = if section < FINAL_OPTIONS { shard.keys.has_shares() } else { shard.keys.tracks_totals() };
    while from.left() > 0 {
        is_valid &= match section {
            MEMBER_SWEEP => {
                shard.keys.sweep.members = get_round(from)?;
                true
            }
            LATER_OPTIONS | FINAL_OPTIONS | CREDIT_OPTIONS => {
                let policies = get_all_options(from, shard.policy_defs())?;
                let is_too_new = |it: &PolicyDef| it.at_version(shard.version()) != *it;
                let policies = policies.filter(|policies| !policies.iter().any(is_too_new));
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
                let (ring, mut member) = get_member(from)?;
                let hash = |secret: TableSecret| secret.hash(Assign::POLICY, member.assignment.key.as_bytes());
                let id = shard.keys.assignments.secret.map(|secret| Fingerprint { table: hash(secret), ring });
                let earlier = (section >= TIMELINES && member.current().is_some()).then_some(&member);
                let id = id.filter(|id| shard.keys.assignments.get(*id) == earlier);
                if section >= TIMELINES {
                    member.timeline = Some(Box::new(get_timeline(from, &member.assignment.key, shard.version())?));
                }
                id.map(|id| shard.keys.assignments.put(id, member)).is_some()
            }
        };
    }
    Ok(is_valid)
}
