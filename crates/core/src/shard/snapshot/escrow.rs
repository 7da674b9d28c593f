//! The snapshot sections for policy options, forfeits and the escrow. Each is left out if it would be empty.
//!
//! ```text
//! options  = list                                                              see `codec::options`
//! forfeits = (policy:uint  has default:byte  [state]  count:uint  units:uint*)*    one `units` per past generation
//! escrow   = is open:byte  [term:uint  sequence:uint]  count:uint  (after:int  before:int)*
//!
//! forfeited fractions = (policy:uint  count:uint  ppm:uint*)*    one per past generation; its `units` above are 0
//! escrow policies     = count:uint  policy:uint*
//! caller forfeits     = (policy:uint  ppm:uint  until:int)*
//!
//! sparing escrow   = 1                                       the open escrow spares slow keys        version 9
//! sparing forfeits = (policy:uint  count:uint  flag:byte*)*    one per past generation, then one per plan event
//! ```

use std::io;

use super::block::BlockWriter;
use super::sections::{CALLER_FORFEITS, ESCROW, ESCROW_POLICIES, FORFEITED_FRACTIONS, FORFEITS, OPTIONS, get_count};
use super::sections::{SPARING_ESCROW, SPARING_FORFEITS};
use crate::caps;
use crate::codec::entry::{get_policy_ids, put_policy_ids};
use crate::codec::options::{get_all_options, put_all_options};
use crate::codec::state::{get_fraction, get_state, put_fraction, put_state};
use crate::codec::{DecodeError, Reader};
use crate::ids::{PolicyId, Term};
use crate::limit::State;
use crate::policy::PolicyDefs;
use crate::shard::Shard;
use crate::shard::escrow::Escrow;
use crate::shard::history::PolicyHistory;
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};
use crate::version::ShardVersion;

pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    if shard.policy_defs().has_options() {
        let policies = shard.policy_defs().iter().map(|policy| policy.at_version(ShardVersion::V3));
        put_all_options(&mut blocks.payload, &PolicyDefs::new(shard.policy_version(), policies));
        blocks.flush(OPTIONS)?;
    }
    for history in shard.keys.installed.histories().iter().filter(|history| history.has_forfeits()) {
        put_forfeits(&mut blocks.payload, history);
        blocks.flush_if_full(FORFEITS)?;
    }
    blocks.flush(FORFEITS)?;
    if shard.escrow != Escrow::default() {
        put_escrow(&mut blocks.payload, &shard.escrow);
    }
    blocks.flush(ESCROW)
}

/// Writes the sections of format 4.
pub(super) fn write_per_policy(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    for history in shard.keys.installed.histories() {
        let fractions = history.past.iter().map(|past| past.forfeit_parts().1);
        if fractions.clone().any(|ppm| ppm > 0) {
            put_uint(&mut blocks.payload, history.id.0.into());
            put_uint(&mut blocks.payload, history.past.len() as u64);
            fractions.for_each(|ppm| put_uint(&mut blocks.payload, ppm.into()));
            blocks.flush_if_full(FORFEITED_FRACTIONS)?;
        }
    }
    blocks.flush(FORFEITED_FRACTIONS)?;
    if crate::planted!(SnapshotOmitsEscrowPolicies) {
        return Ok(());
    }
    if let Some(policies) = &shard.escrow.policies {
        put_policy_ids(&mut blocks.payload, policies);
    }
    blocks.flush(ESCROW_POLICIES)
}

pub(super) fn write_caller_forfeits(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    for history in shard.keys.installed.histories().iter().filter(|history| history.forfeited.ppm > 0) {
        put_uint(&mut blocks.payload, history.id.0.into());
        put_fraction(&mut blocks.payload, history.forfeited);
        blocks.flush_if_full(CALLER_FORFEITS)?;
    }
    blocks.flush(CALLER_FORFEITS)
}

/// Writes the sections of format 9.
pub(super) fn write_sparing(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    blocks.payload.extend(shard.escrow.spares_slow_keys.then_some(1));
    blocks.flush(SPARING_ESCROW)?;
    for history in shard.keys.installed.histories().iter().filter(|history| history.has_sparing_forfeits()) {
        put_uint(&mut blocks.payload, history.id.0.into());
        put_uint(&mut blocks.payload, history.past_events().count() as u64);
        blocks.payload.extend(history.past_events().map(|past| u8::from(past.spares_slow_keys)));
        blocks.flush_if_full(SPARING_FORFEITS)?;
    }
    blocks.flush(SPARING_FORFEITS)
}

/// Loads one block of `section`, strictly whatever the snapshot's label. Returns `false` if it contradicts the earlier
/// sections.
pub(super) fn read(shard: &mut Shard, section: u32, payload: &[u8]) -> Result<bool, DecodeError> {
    let from = &mut Reader::strict(payload);
    let mut is_valid = shard.version() >= ShardVersion::V3;
    match section {
        OPTIONS => {
            let policies = get_all_options(from, shard.policy_defs())?;
            is_valid &= shard.keys.installed.restore_options(policies);
        }
        FORFEITS => {
            while from.left() > 0 {
                is_valid &= read_forfeits(shard, from)?;
            }
        }
        FORFEITED_FRACTIONS => {
            while from.left() > 0 {
                let policy = PolicyId(from.uint32("a policy ID")?);
                let fractions =
                    (0..from.count(1)?).map(|_| from.uint32("a fraction")).collect::<Result<Vec<_>, _>>()?;
                is_valid &=
                    shard.keys.has_shares() && shard.keys.installed.restore_forfeited_fractions(policy, &fractions);
            }
        }
        CALLER_FORFEITS => {
            while from.left() > 0 {
                let policy = PolicyId(from.uint32("a policy ID")?);
                let forfeited = get_fraction(from)?;
                let is_possible = forfeited.ppm > 0 && forfeited.until.0 <= shard.stamp().0 + 2 * caps::SPAN_MAX_US;
                is_valid &= shard.keys.has_shares()
                    && is_possible
                    && shard.keys.installed.restore_caller_forfeits(policy, forfeited);
            }
        }
        SPARING_ESCROW => {
            is_valid &= shard.version() >= ShardVersion::V9 && shard.escrow.is_open() && from.byte()? == 1;
            shard.escrow.spares_slow_keys = true;
        }
        SPARING_FORFEITS => {
            while from.left() > 0 {
                let policy = PolicyId(from.uint32("a policy ID")?);
                let flags = (0..from.count(1)?).map(|_| Ok(from.flags(1, "a forfeit's flags")? == 1));
                let flags = flags.collect::<Result<Vec<_>, DecodeError>>()?;
                is_valid &= shard.version() >= ShardVersion::V9
                    && shard.keys.installed.restore_sparing_forfeits(policy, &flags);
            }
        }
        ESCROW_POLICIES => {
            let policies = get_policy_ids(from)?;
            is_valid &= shard.keys.has_shares() && shard.escrow.is_open() && policies.is_sorted_by(|a, b| a < b);
            shard.escrow.policies = Some(policies);
        }
        _ => shard.escrow = get_escrow(from)?,
    }
    from.end()?;
    Ok(is_valid)
}

fn put_forfeits(out: &mut Vec<u8>, history: &PolicyHistory) {
    put_uint(out, history.id.0.into());
    out.push(history.default.stored().is_some().into());
    if let Some(state) = history.default.stored() {
        put_state(out, state);
    }
    put_uint(out, history.past.len() as u64);
    history.past.iter().for_each(|past| put_uint(out, past.forfeit_parts().0));
}

fn read_forfeits(shard: &mut Shard, from: &mut Reader<'_>) -> Result<bool, DecodeError> {
    let policy = PolicyId(from.uint32("a policy ID")?);
    let default = (from.flags(1, "a default state's flags")? == 1).then(|| get_state(from)).transpose()?;
    let forfeited = (0..from.count(1)?).map(|_| from.uint()).collect::<Result<Vec<_>, _>>()?;
    Ok(shard.keys.installed.restore_forfeits(policy, default.unwrap_or(State::NEW), &forfeited))
}

fn put_escrow(out: &mut Vec<u8>, escrow: &Escrow) {
    out.push(escrow.expected.is_some().into());
    if let Some((term, sequence)) = escrow.expected {
        put_uint(out, term.0);
        put_uint(out, sequence);
    }
    put_uint(out, escrow.lost.len() as u64);
    for (after, before) in &escrow.lost {
        put_int(out, after.0);
        put_int(out, before.0);
    }
}

fn get_escrow(from: &mut Reader<'_>) -> Result<Escrow, DecodeError> {
    let expected = match from.flags(1, "the escrow's flags")? {
        0 => None,
        _ => Some((Term(from.uint()?), get_count(from)?)),
    };
    let count = from.count(2)?;
    if count > caps::LOST_SPANS {
        return Err(DecodeError::OutOfBounds("the number of spans of lost grants"));
    }
    let lost = (0..count).map(|_| Ok((Stamp(from.int()?), Stamp(from.int()?)))).collect::<Result<_, _>>()?;
    Ok(Escrow { expected, lost, ..Escrow::default() })
}
